"""Turns a chat into a prompt and a grammar, and generated text into an answer and tool calls. It needs no weights.

Messages are adapted to the chat template by these rules:

- Claude Code's ``x-anthropic-billing-header`` line is removed from system messages on every API, because it changes
  with each request and would defeat prefix caching.
- Truncation keeps the system messages and leaves a quarter of the context for the answer. It drops up to half of the
  turns that would still fit, so that the cut stays in place for the following turns and their prefix is cached.
- If the template rejects a system message, leading system messages are merged into one, and later ones are passed as
  user messages in the same position.
- If an earlier tool call has arguments that are not a JSON object, the template receives them as text or as one
  argument named ``arguments``. Results of a hosted model's server-side tools stay in the history as text.

What a client can expect of chat templates:

- Only the chat template can start or end a turn. ``<|im_end|>`` or ``</s>`` in a message, a tool result or a schema is
  plain text. In a ``prompt``, it is the special token.
- Every order of roles is served. A strict template gets merged messages, or a placeholder such as ``(no answer)``.
- A new message keeps the cached prefix, unless the template then drops earlier reasoning or moves the tools. Requests
  with tools set ``preserve_thinking`` and its equivalents. Deferred tools are defined where they are loaded.
- A model without a chat template gets a transcript (``User: ...``, ``Assistant:``), stops at a line that starts
  with ``User:``, and cannot call tools.
- A template that prints the time gets 00:00.

The reasoning efforts ``off``, ``false`` and ``disable`` mean ``none``, for which gpt-oss gets ``low``. A level that the
template lacks becomes the nearest that it has, and unknown values are refused. A true or false ``thinking`` or
``enable_thinking`` also counts inside ``extra_body``. Token budgets other than 0 are not enforced.

A ``cache_salt`` separates cached prefixes on all nodes and on disk, but encoded images are still shared. Fields that
only tune an unsupported one, such as ``mirostat_tau``, are ignored.
"""
