name: Bug report
description: Something does not work as the manual says.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >
        Report a vulnerability privately, as SECURITY.md describes. Remove join tokens and other secrets from what you paste.
  - type: textarea
    id: problem
    attributes:
      label: What happened
      description: The commands that you ran, their output, and what you expected.
    validations:
      required: true
  - type: textarea
    id: version
    attributes:
      label: Versions
      description: The output of `homing --version` and `uname -r`, and the distribution, for each node involved.
      render: text
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of homing doctor
      description: Run `homing doctor` on each node involved, as root if you can.
      render: text
    validations:
      required: true
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: What `homing why PID`, `homing events` and `journalctl -u homing` show about it.
      render: text
