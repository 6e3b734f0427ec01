"""The OpenAI-compatible routes: completions, chat completions and responses.

``null`` is the same as leaving a field out, and a string such as ``"0.5"`` is accepted as a number. In completions, an
empty prompt starts from the BOS token, and a prompt that already starts with BOS does not get a second one. Prompts
times ``n`` may be at most 128, and eight choices run at once. Choice ``i`` uses ``seed + i``. ``usage`` counts a prompt
once, whatever ``n`` is.

Stop strings may contain special tokens. They also apply to reasoning, so a match there leaves ``content`` empty. Log
probabilities are taken before temperature and filters.

Whatever ``tool_choice`` is, the prompt lists all tools, so its cached prefix stays valid. If the model has no token
that starts a call, a forbidden call is returned as text. ``/v1/responses`` also accepts tools in namespaces.

For ``/v1/responses``, the node keeps the latest 32 MiB of conversations, of responses (``GET`` and ``DELETE
/v1/responses/ID``, ``GET /v1/responses/ID/input_items``) and of items (``item_reference``) in memory.
"""
