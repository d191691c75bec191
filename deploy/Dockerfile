# zrun with the tested package versions, for coordinators, agents and jobs.
#   docker build -f deploy/Dockerfile --build-arg TORCH=cu132 -t zrun .
ARG PYTHON=3.15
# cpu, or a CUDA variant in which pytorch.org has the tested torch, such as cu132.
ARG TORCH=cpu

FROM python:${PYTHON}-slim-bookworm AS build
ARG TORCH
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1
WORKDIR /src
# Install torch in its own layer, so that code changes do not download it again.
# The pin names the variant. Otherwise pip would replace one that does not exist with PyPI's, which has another CUDA.
COPY deploy/constraints.txt deploy/
RUN python -m venv /opt/zrun \
 && sed -n "s/^torch==.*/&+${TORCH}/p" deploy/constraints.txt > torch.txt \
 && /opt/zrun/bin/pip install --index-url "https://download.pytorch.org/whl/${TORCH}" --extra-index-url https://pypi.org/simple -r torch.txt
COPY pyproject.toml README.md LICENSE ./
COPY runner runner
COPY agent agent
COPY dashboard dashboard
RUN sed '/^torch==/d' deploy/constraints.txt > others.txt \
 && /opt/zrun/bin/pip install -c others.txt '.[stacks,s3,gcs,postgres]'

FROM python:${PYTHON}-slim-bookworm
ARG TORCH
# torch.compile and Triton need a compiler. Without libibverbs and its drivers, NCCL uses TCP.
# hadolint ignore=DL3008
RUN if [ "${TORCH}" != cpu ]; then \
      apt-get update \
      && apt-get install -y --no-install-recommends g++ libibverbs1 ibverbs-providers \
      && rm -rf /var/lib/apt/lists/*; \
    fi
RUN useradd --uid 1000 --user-group --create-home zrun \
 && install -d -o zrun -g zrun /workspace /runs
COPY --from=build /opt/zrun /opt/zrun
ENV PATH=/opt/zrun/bin:$PATH PYTHONDONTWRITEBYTECODE=1
USER 1000:1000
WORKDIR /workspace
# zrun runs as PID 1: it forwards signals, reaps orphans and exits last.
ENTRYPOINT ["zrun"]
CMD ["--help"]
