name: Model report
description: Share the report of `meshmoe check`. One that passes is as welcome as one that fails.
title: "Model report: "
body:
  - type: markdown
    attributes:
      value: >
        Run `meshmoe check NAME` with a model that you have downloaded. It takes up to ten minutes and sends nothing.
        Its report describes your hardware and software, and leaves out host names, user names and addresses.
  - type: input
    id: model
    attributes:
      label: Model
      description: The name that you pulled, or where the file comes from.
      placeholder: qwen3.5:4b
    validations:
      required: true
  - type: dropdown
    id: verdict
    attributes:
      label: Verdict
      options: [passed, failed, incomplete]
    validations:
      required: true
  - type: textarea
    id: report
    attributes:
      label: Report
      description: The whole output of `meshmoe check`.
      render: text
    validations:
      required: true
  - type: textarea
    id: comparison
    attributes:
      label: Other programs, and anything else
      description: >
        Does the same file work in llama.cpp or Ollama? For a GGUF file, it helps most to compare
        `meshmoe check NAME --text FILE` with `llama-perplexity -m MODEL -f FILE --chunks 3`.
