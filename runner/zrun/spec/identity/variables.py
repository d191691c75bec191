"""The variables that are no part of a command's identity: a new shell, allocation or pod changes them by itself. Pure.

Each is an exact name, or has a prefix that one known system owns. Every other variable counts, because a sweep may tell
its members apart by it, and starting over with a message is better than continuing another experiment.
"""

from collections.abc import Mapping
from typing import Final

_PREFIXES: Final = (
    # schedulers
    *("SLURM_", "SLURMD_", "SRUN_", "SBATCH_", "SALLOC_", "PBS_", "SGE_", "LSB_", "LSF_", "_CONDOR_", "AWS_BATCH_"),
    # launchers
    *("ZRUN_", "PET_", "TORCHELASTIC_", "PMI_", "PMIX_", "OMPI_", "PRTE_", "I_MPI_", "HYDRA_LAUNCHER_", "PALS_"),
    # containers and services
    *("KUBERNETES_", "ENROOT_", "APPTAINER_", "SINGULARITY_", "SYSTEMD_"),
    # devices and networks
    *("NVIDIA_", "NCCL_", "GLOO_", "UCX_", "FI_", "SLINGSHOT_", "__KMP_"),
    # sessions, terminals and editors
    *("SSH_", "XDG_", "DBUS_", "GNOME_", "KONSOLE_", "ITERM_", "WEZTERM_", "ZELLIJ_", "TMUX_", "VSCODE_", "JPY_"),
    # shells, environment modules and test runners
    *("BASH_", "LMOD_", "__LMOD_", "_ModuleTable", "__MODULES_", "CONDA_PREFIX_", "_CONDA_", "PYTEST_"),
)
_NAMES: Final = frozenset(
    {
        # a job's place in its scheduler
        *("JOB_ID", "JOB_COMPLETION_INDEX", "PE_HOSTFILE", "INVOCATION_ID", "JOURNAL_STREAM", "HYDRA_BOOTSTRAP"),
        *("POD_NAME", "POD_IP", "POD_UID", "NODE_NAME", "NODE_IP", "HOST_IP", "HOSTNAME", "HOST"),
        # how ranks meet. RANK is missing, because a sweep may use it for the rank of a LoRA adapter.
        *("MASTER_ADDR", "MASTER_PORT", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "NNODES", "NODE_RANK", "LOCAL_RANK"),
        *("GROUP_RANK", "ROLE_RANK", "CROSS_RANK", "RDZV_ID", "RDZV_ENDPOINT"),
        # devices and threads
        *("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ASCEND_RT_VISIBLE_DEVICES"),
        *("GPU_DEVICE_ORDINAL", "ZE_AFFINITY_MASK"),
        *("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS", "NUMEXPR_NUM_THREADS"),
        # scratch space and caches
        "HOME",  # a container may get a new one at each start
        *("TMPDIR", "TMP", "LOCAL_SCRATCH", "TRITON_CACHE_DIR", "TORCHINDUCTOR_CACHE_DIR", "CUDA_CACHE_PATH"),
        *("HF_HUB_CACHE", "HF_DATASETS_CACHE", "TRANSFORMERS_CACHE", "WANDB_CACHE_DIR", "UV_CACHE_DIR"),
        # credentials, which expire
        *("HF_TOKEN", "HUGGING_FACE_HUB_TOKEN", "WANDB_API_KEY", "COMET_API_KEY", "NEPTUNE_API_TOKEN"),
        *("MLFLOW_TRACKING_TOKEN", "MLFLOW_TRACKING_PASSWORD", "GITHUB_TOKEN", "JUPYTERHUB_API_TOKEN"),
        *("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "KRB5CCNAME", "XAUTHORITY"),
        # MLflow draws this at its import, so a launcher or tool that imports it passes a new value each time
        "_MLFLOW_TELEMETRY_SESSION_ID",
        # shells and make
        *("_", "PWD", "OLDPWD", "SHLVL", "SHELL", "PS1", "PS2", "PS4", "PATH", "MANPATH", "MOTD_SHOWN"),
        *("MAKEFLAGS", "MFLAGS", "MAKE_TERMOUT", "MAKE_TERMERR"),
        *("MODULEPATH", "LOADEDMODULES", "_LMFILES_", "CONDA_SHLVL", "_CE_CONDA", "_CE_M"),
        # terminals and editors
        *("TERM", "COLORTERM", "TERMCAP", "TERMINFO", "TERM_PROGRAM", "TERM_PROGRAM_VERSION", "TERM_SESSION_ID"),
        *("DISPLAY", "WAYLAND_DISPLAY", "WINDOWID", "TMUX", "STY", "ZELLIJ", "WT_SESSION", "WT_PROFILE_ID"),
        *("KITTY_PID", "KITTY_WINDOW_ID", "LS_COLORS", "BROWSER", "GPG_TTY", "GIT_ASKPASS", "GIT_PAGER"),
        *("LC_ALL", "LC_CTYPE", "LC_COLLATE", "LC_MESSAGES", "LC_NUMERIC", "LC_TIME", "LC_MONETARY", "LC_PAPER"),
        *("LC_NAME", "LC_ADDRESS", "LC_TELEPHONE", "LC_MEASUREMENT", "LC_IDENTIFICATION"),
        *("LC_TERMINAL", "LC_TERMINAL_VERSION"),
    }
)


def identifying_variables(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that are part of a command's identity."""
    ignored_prefixes = (*_PREFIXES, *_kubernetes_services(variables))
    ignored_names = _NAMES | _ambiguous_names_set_by_system(variables)
    return {
        name: value
        for name, value in variables.items()
        if name not in ignored_names and not name.startswith(ignored_prefixes)
    }


def never_counts(name: str) -> bool:
    """Whether the variable is left out of a command's identity in every environment."""
    return name in _NAMES or name.startswith(_PREFIXES)


def _ambiguous_names_set_by_system(variables: Mapping[str, str]) -> set[str]:
    """Return the names that a user might also choose, but that a system has set in this environment."""
    language = variables.get("LANG", "")
    is_set_by_system = {
        "ENVIRONMENT": variables.get("ENVIRONMENT") == "BATCH",  # Slurm, PBS
        "WINDOW": "STY" in variables and len(variables.get("WINDOW", "")) == 1,  # screen
        "LANG": "." in language or language in {"C", "POSIX"},  # a locale such as en_US.UTF-8, unlike LANG=de
        "COLUMNS": variables.keys() >= {"COLUMNS", "LINES"},  # a terminal's size has both
        "LINES": variables.keys() >= {"COLUMNS", "LINES"},
        "TEMP": variables.get("TEMP", "").startswith("/"),  # a folder, unlike the temperature TEMP=0.7
    }
    return {name for name, is_set in is_set_by_system.items() if is_set}


def _kubernetes_services(variables: Mapping[str, str]) -> list[str]:
    """Return the prefixes under which Kubernetes describes services to a pod, such as REDIS_SERVICE_ and REDIS_PORT."""
    if "KUBERNETES_SERVICE_HOST" not in variables:
        return []
    services = [name.removesuffix("_SERVICE_HOST") for name in variables if name.endswith("_SERVICE_HOST")]
    return [f"{service}_{kind}" for service in services for kind in ("SERVICE_", "PORT")]
