name: Bug report
description: Gossamer fails, hangs or gives a wrong result.
body:
  - type: markdown
    attributes:
      value: >
        `docs/how-to/troubleshooting.md` lists common symptoms. For a vulnerability, follow
        `SECURITY.md` instead. Remove passwords and tokens from what you paste, and never attach a
        `*-key.pem` file.
  - type: textarea
    id: what
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: How to reproduce it
      description: The commands, and the recipe or the lines around `gm.join`. For several machines, also their links.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of `gossamer doctor`
      description: From each kind of machine in the run.
      render: text
    validations:
      required: true
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: The whole error. For a real run, also `gossamer status` and the last lines of the coordinator and the worker.
      render: text
