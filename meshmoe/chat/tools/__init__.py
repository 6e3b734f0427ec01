"""Tool calling: each model family's syntax, and the parser for generated calls.

``meshmoe.chat.tools.parser`` lists the syntax errors that are repaired. No client can take an invalid call for
complete: its arguments end with null for each key, the text that was not understood, and a wrong bracket, as in
``{"path": "a.py", "content": "half a fi", "path": null, "content": null, "arguments": ""]``. In Responses, such an item
is ``incomplete``. Anthropic's and Ollama's APIs need an object, which has the nulls, and this text as ``arguments``.

A stream adds up to the same response. Arguments are streamed while they are generated, except on Ollama's API, for
custom and built-in tools, and in a few models' formats.

Anthropic's and OpenAI's built-in tools that run on the client (``bash``, ``text_editor``, ``memory``, ``shell``) are
presented to the model as functions. Tools that run on the vendor's servers or need a screen are skipped, and a request
that has only such tools is refused.

The output is split into ``reasoning_content``, ``content`` and ``tool_calls``, as the tokenizer's response template
describes. For models without such a template, meshmoe recognizes the formats of Hermes and Qwen, Qwen-Coder, Llama 3
and 4, gpt-oss, GLM, DeepSeek, MiniMax, Mistral, Gemma, Granite, Kimi-K2, LFM2, GigaChat, Hunyuan, ERNIE, Command,
Nemotron 2, Seed-OSS, MiniCPM, Muse Glimmer, Inkling, K2 Horizon and OLMo 3. In any other format, reasoning stays in
``content``.
"""
