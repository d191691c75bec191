name: Bug report
description: zrun failed, harmed a job, or reported something wrong.
body:
  - type: textarea
    id: what
    attributes:
      label: What happened?
      description: Say what you expected, and paste zrun's last lines.
    validations:
      required: true
  - type: textarea
    id: command
    attributes:
      label: Command
      description: The command or job file, and the batch script if there is one.
      render: shell
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `zrun --version`, and whether pip, pipx or uv installed it.
    validations:
      required: true
  - type: dropdown
    id: without
    attributes:
      label: Does the command work without zrun?
      options:
        - It works without zrun
        - It fails without zrun too
        - Not tried
    validations:
      required: true
  - type: textarea
    id: bundle
    attributes:
      label: Bundle
      description: >-
        Run `zrun bundle JOB`, and drop the archive here. It has the job's verdict, incidents, last log lines and
        versions. zrun removes the tokens and secrets that it knows, but read the files before you publish them.
        Leave this empty if no job started.
  - type: textarea
    id: doctor
    attributes:
      label: Machine
      description: >-
        The output of `zrun doctor --gpu`, run in the training environment on a node whose GPUs are free. It trains for
        about two minutes. Without a GPU, run `zrun doctor`.
      render: text
