name: Bug report
description: Trimaran fails, or does something that you did not expect.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Do not report a vulnerability here. SECURITY.md says how to report one privately.
  - type: textarea
    id: what-happened
    attributes:
      label: What happened?
      description: Say what you did, what you expected, and what happened instead. Name an affected file and the time.
    validations:
      required: true
  - type: textarea
    id: report
    attributes:
      label: Report
      description: >-
        Run `trimaran report` on each affected device, and attach the files here. A report contains file names, user
        names and network addresses, but no keys, passwords, invites, links or file contents. You can read and edit it
        first. For a tracker on a server, attach its log and the output of `trimaran tracker doctor DIR`.
    validations:
      required: true
