"""Earlier tool calls and reasoning reach the model, whatever form its template needs.

Each template here has one peculiarity of a published one.
"""

from datetime import date

import pytest

from meshmoe.chat.chat_body import CalledFunction, CalledTool, ChatBody, ChatMessage
from meshmoe.chat.chat_template import render_chat
from meshmoe.chat.fields import Extensions
from meshmoe.chat.reasoning import reasoning_variables
from meshmoe.lab.models.tiny import byte_tokenizer

CHAT = [
    ChatMessage("user", "Hi"),
    ChatMessage(
        "assistant",
        "SAID",
        [CalledTool(CalledFunction(name, {}), f"id-{name}") for name in "fg"],
        reasoning_content="THOUGHT",
    ),
    *(ChatMessage("tool", name.upper(), tool_call_id=f"id-{name}") for name in "fg"),
]

TEMPLATES = {
    "gpt-oss": (
        (
            "{% if m.content and m.thinking %}{{ raise_exception('both') }}{% endif %}"
            "{{ m.thinking }}{{ m.content }}[{{ m.tool_calls[0].function.name }}]"
        ),
        "(Hi)THOUGHT\n\nSAID[f](id-fF)[g](id-gG)",
    ),
    "DeepSeek-R1": (
        (
            "{% if m.content is none %}{% for c in m.tool_calls %}[TOOL_CALLS]{{ c.function.name }}[ARGS]"
            "{% endfor %}{% else %}{{ m.content }}{% endif %}"
        ),
        "(Hi)SAID[TOOL_CALLS]f[ARGS]{}[TOOL_CALLS]g[ARGS]{}(id-fF)(id-gG)",
    ),
    "Kimi": (
        "{% for c in m.tool_calls %}{{ c.id }}<|tool_call_argument_begin|>{% endfor %}",
        (
            "(Hi)functions.f:0<|tool_call_argument_begin|>functions.g:1<|tool_call_argument_begin|>"
            "(functions.f:0F)(functions.g:1G)"
        ),
    ),
    "Ministral": (
        (
            "{% for block in m.content %}{{ block['thinking'] }}{{ block['text'] }}{% endfor %}"
            "{% for c in m.tool_calls %}[{{ c.function.name }}]{% endfor %}"
        ),
        "(Hi)THOUGHTSAID[f][g](id-fF)(id-gG)",
    ),
}


@pytest.mark.parametrize("family", TEMPLATES)
def test_a_turn_with_reasoning_text_and_two_calls(family):
    turn, wanted = TEMPLATES[family]
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = (
        "{% for m in messages %}{% if m.role == 'assistant' %}" + turn + "{% else %}"
        "({{ m.tool_call_id }}{{ m.content }}){% endif %}{% endfor %}"
    )
    assert render_chat(tokenizer, ChatBody(messages=CHAT)).text == wanted


def test_effort_levels_that_a_template_looks_up():
    template = '{{ {"none": 0, "low": 0.2, "max": 1}[reasoning_effort] }}'
    for effort in ("none", "max"):
        assert reasoning_variables(template, effort) == {"reasoning_effort": effort}


def prompt_of(template, **fields):
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = template
    return render_chat(tokenizer, ChatBody(**{"messages": CHAT[:1], **fields})).text


def test_half_an_emoji_in_an_earlier_call():
    call = ChatMessage("assistant", "", [CalledTool(CalledFunction("f", r'{"a": "\ud83d"}'))])
    assert prompt_of("{{ messages[0].tool_calls[0].function.arguments.a }}", messages=[call]) == "\ufffd"


def test_a_template_gets_midnight_in_utc_of_the_requests_date():
    template = "{{ strftime_now('%Y-%m-%d, %-d %b %%d %H:%M %Z') }}"
    assert prompt_of(template).endswith(" 00:00 UTC")
    assert prompt_of(template, meshmoe=Extensions(date=date(2031, 2, 3))) == "2031-02-03, 3 Feb %d 00:00 UTC"


def test_reasoning_that_a_template_always_begins_can_be_switched_off():
    template = "{# </think> #}?{% if add_generation_prompt %}<think>\n{% endif %}"
    assert prompt_of(template) == "?<think>\n"
    assert prompt_of(template, reasoning_effort="none") == "?<think>\n\n</think>\n\n"


@pytest.mark.parametrize(("said", "end"), [("", "[F]"), ("SAID", "[F]SAID<end>\n<assistant>\n")])
def test_the_model_continues_inside_a_turn_after_a_result(said, end):
    template = (  # Like Gemma 4's, it puts a call's text after the result, and then omits the generation prompt.
        "{% for m in messages if m.role != 'tool' %}<{{ m.role }}>\n"
        "{% if m.tool_calls %}{{ m.tool_calls[0].function.name }}[{{ messages[-1].content }}]{% endif %}"
        "{% if m.content %}{{ m.content }}<end>\n{% endif %}{% endfor %}"
        "{% if add_generation_prompt and messages[-1].role != 'tool' %}<assistant>\n{% endif %}"
    )
    call = ChatMessage("assistant", said, [CalledTool(CalledFunction("f", {}), "id-f")])
    assert prompt_of(template, messages=[CHAT[0], call, CHAT[2]]).endswith(end)
