"""The parts of ``meshmoe run``: finding a model, reading input, keeping a conversation and printing replies.

Ctrl-C stops the current response. The Up key recalls earlier input, which is stored unless the user types ``/set
nohistory``. Pasted text is one message. Several lines are typed with Alt+Enter, or enclosed in triple quotes. Anything
that is not one of these commands goes to the model, such as Qwen3's ``/no_think``.

- ``/set system TEXT``: Sets the system prompt, like ``--system``. Without ``TEXT``, it removes it.
- ``/set NAME VALUE``: Sets a sampling option of ``meshmoe run``, as in ``/set temperature 0.7``. The value ``default``
  resets it.
- ``/set reasoning off``: Turns reasoning (thinking) off, like ``--reasoning off``, as far as the model allows. Other
  values are ``on``, ``low``, ``medium`` and ``high``. Ollama's ``/set nothink`` works too.
- ``/show``, ``/show info``: Show these settings, and the model.
- ``/save NAME``, ``/load NAME``: Save a conversation, and continue it, as ``meshmoe run NAME`` does. ``/load`` also
  switches to a model.
- ``/clear``, ``/bye``, ``/?``: Forget the conversation, exit, and list the commands.
"""
