"""What models of every tool call format write, and tokenizers with their markers."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from meshmoe.chat.tools.parser import Part

ARGUMENTS = '{"city": "Oslo", "days": 3}'
THOUGHT, SAID = "Let me look:\n  Oslo?", "One moment."

WEATHER = {
    "type": "object",
    "properties": {
        "city": {"type": "string"},
        "days": {"$ref": "#/$defs/Days"},
        "near": {"anyOf": [{"type": "array"}]},
    },
    "$defs": {"Days": {"enum": [1, 3]}},
}
TOOLS = [{"type": "function", "function": {"name": "get_weather", "parameters": WEATHER}}]

TEXTS = {
    "hermes": f"""<think>
{THOUGHT}
</think>

{SAID}
<tool_call>
{{"name": "get_weather", "arguments": {ARGUMENTS}}}
</tool_call>
<tool_call>
{{"name": "get_weather", "arguments": {ARGUMENTS}}}
</tool_call>""",
    "qwen-coder": f"""<think>
{THOUGHT}
</think>

{SAID}

<tool_call>
<function=get_weather>
<parameter=city>
Oslo
</parameter>
<parameter=days>
3
</parameter>
</function>
</tool_call>
<function=get_weather>
<parameter=city>
Oslo
</parameter>
<parameter=days>
3
</parameter>
</function>
</tool_call>""",
    "glm": f"""
<think>{THOUGHT}</think>
{SAID}
<tool_call>get_weather
<arg_key>city</arg_key>
<arg_value>Oslo</arg_value>
<arg_key>days</arg_key>
<arg_value>3</arg_value>
</tool_call>
<tool_call>get_weather<arg_key>city</arg_key><arg_value>Oslo</arg_value>\
<arg_key>days</arg_key><arg_value>3</arg_value></tool_call>""",
    "minimax": f"""<think>
{THOUGHT}
</think>

{SAID}
<minimax:tool_call>
<invoke name="get_weather">
<parameter name="city">Oslo</parameter>
<parameter name="days">3</parameter>
</invoke>
<invoke name="get_weather">
<parameter name="city">Oslo</parameter>
<parameter name="days">3</parameter>
</invoke>
</minimax:tool_call>""",
    "minimax, tagged": f"""<mm:think>{THOUGHT}</mm:think>{SAID}]<]minimax[>[<tool_call>
]<]minimax[>[<invoke name="get_weather">]<]minimax[>[<city>Oslo]<]minimax[>[</city>\
]<]minimax[>[<days>3]<]minimax[>[</days>]<]minimax[>[</invoke>
]<]minimax[>[<invoke name="get_weather">]<]minimax[>[<city>Oslo]<]minimax[>[</city>\
]<]minimax[>[<days>3]<]minimax[>[</days>]<]minimax[>[</invoke>
]<]minimax[>[</tool_call>""",
    "deepseek": f"<think>{THOUGHT}</think>{SAID}<｜tool▁calls▁begin｜>"
    f"<｜tool▁call▁begin｜>get_weather<｜tool▁sep｜>{ARGUMENTS}"
    f"<｜tool▁call▁end｜><｜tool▁call▁begin｜>get_weather<｜tool▁sep｜>{ARGUMENTS}<｜tool▁call▁end｜><｜tool▁calls▁end｜>",
    "deepseek, fenced": f"""<think>
{THOUGHT}
</think>

{SAID}<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>function<｜tool▁sep｜>get_weather
```json
{ARGUMENTS}
```<｜tool▁call▁end｜>
<｜tool▁call▁begin｜>function<｜tool▁sep｜>get_weather
```json
{ARGUMENTS}
```<｜tool▁call▁end｜><｜tool▁calls▁end｜>""",
    "deepseek, markup": f"""<think>{THOUGHT}</think>{SAID}

<｜DSML｜function_calls>
<｜DSML｜invoke name="get_weather">
<｜DSML｜parameter name="city" string="true">Oslo</｜DSML｜parameter>
<｜DSML｜parameter name="days" string="false">3</｜DSML｜parameter>
</｜DSML｜invoke>
<｜DSML｜invoke name="get_weather">
<｜DSML｜parameter name="city" string="true">Oslo</｜DSML｜parameter>
<｜DSML｜parameter name="days" string="false">3</｜DSML｜parameter>
</｜DSML｜invoke>
</｜DSML｜function_calls>""",
    "mistral": f"[THINK]{THOUGHT}[/THINK]{SAID}[TOOL_CALLS]get_weather[ARGS]{ARGUMENTS}"
    f"[TOOL_CALLS]get_weather[CALL_ID]a1b2c3d4e[ARGS]{ARGUMENTS}",
    "mistral, list": f"[THINK]{THOUGHT}[/THINK]{SAID}"
    f'[TOOL_CALLS] [{{"name": "get_weather", "arguments": {ARGUMENTS}}}, '
    f'{{"arguments": {ARGUMENTS}, "name": "get_weather"}}]',
    "gemma": f"<|channel>thought\n{THOUGHT}<channel|>{SAID}"
    + '<|tool_call>call:get_weather{city:<|"|>Oslo<|"|>,days:3}<tool_call|>' * 2,
    "harmony": f"<|channel|>analysis<|message|>{THOUGHT}<|end|>"
    f"<|start|>assistant<|channel|>commentary<|message|>{SAID}<|end|>"
    f"<|start|>assistant<|channel|>commentary to=functions.get_weather <|constrain|>json<|message|>{ARGUMENTS}<|call|>"
    f"<|start|>assistant to=functions.get_weather<|channel|>commentary json<|message|>{ARGUMENTS}",
    "kimi": f"<think>{THOUGHT}</think>{SAID}<|tool_calls_section_begin|>"
    f"<|tool_call_begin|>functions.get_weather:0<|tool_call_argument_begin|>{ARGUMENTS}<|tool_call_end|>"
    f"<|tool_call_begin|>functions.get_weather:1<|tool_call_argument_begin|>{ARGUMENTS}<|tool_call_end|>"
    "<|tool_calls_section_end|>",
    "lfm": f"<think>{THOUGHT}</think>{SAID}<|tool_call_start|>"
    """[get_weather(city="Oslo", days=3), get_weather(city='Oslo', days=3)]<|tool_call_end|>""",
    "gigachat": f"<think>{THOUGHT}</think>{SAID}"
    + f'<|function_call|>{{"name": "get_weather", "arguments": {ARGUMENTS}}}<|message_sep|>' * 2,
    "gigachat, role": f"<think>{THOUGHT}</think>{SAID}"
    + f'<|message_sep|>\n\nfunction call<|role_sep|>\n{{"name": "get_weather", "arguments": {ARGUMENTS}}}' * 2,
    "llama": f"<think>{THOUGHT}</think>{SAID}\n"
    f"""<|python_tag|>{{"type": "function", "name": "get_weather", "parameters": {ARGUMENTS}}}; """
    f"""{{"name": "get_weather", "parameters": {ARGUMENTS}}}""",
    "llama, python": f"<think>{THOUGHT}</think>{SAID}"
    """<|python_start|>[get_weather(city="Oslo", days=3), get_weather(city="Oslo", days=3)]<|python_end|>""",
    "cohere": f"<|START_THINKING|>{THOUGHT}<|END_THINKING|><|START_TEXT|>{SAID}<|END_TEXT|><|START_ACTION|>[\n"
    f"""    {{"tool_call_id": "0", "tool_name": "get_weather", "parameters": {ARGUMENTS}}},\n"""
    f"""    {{"tool_call_id": "1", "tool_name": "get_weather", "parameters": {ARGUMENTS}}}\n]<|END_ACTION|>""",
    "hunyuan": f"<think>\n{THOUGHT}\n</think>\n<answer>\n{SAID}\n</answer>"
    f"""<tool_calls>[{", ".join([f'{{"name": "get_weather", "arguments": {ARGUMENTS}}}'] * 2)}]</tool_calls>""",
    "hunyuan 3": f"<think:opensource>{THOUGHT}</think:opensource>{SAID}<tool_calls:opensource>\n"
    + """<tool_call:opensource>get_weather<tool_sep:opensource>
<arg_key:opensource>city</arg_key:opensource>
<arg_value:opensource>Oslo</arg_value:opensource>
<arg_key:opensource>days</arg_key:opensource>
<arg_value:opensource>3</arg_value:opensource>
</tool_call:opensource>
"""
    * 2
    + "</tool_calls:opensource>",
    "minimax, text": f"<think>{THOUGHT}</think>{SAID}<tool_calls>\n"
    + f"""{{"name": "get_weather", "arguments": {ARGUMENTS}}}\n""" * 2
    + "</tool_calls>",
    "nemotron 2": f"<think>{THOUGHT}</think>{SAID}"
    f"""<TOOLCALL>[{", ".join([f'{{"name": "get_weather", "arguments": {ARGUMENTS}}}'] * 2)}]</TOOLCALL>""",
    "seed": f"<seed:think>{THOUGHT}</seed:think>{SAID}"
    + """<seed:tool_call>
<function=get_weather>
<parameter=city>Oslo</parameter>
<parameter=days>3</parameter>
</function>
</seed:tool_call>"""
    * 2,
    "minicpm": f"<think>{THOUGHT}</think>{SAID}"
    + """<function name="get_weather"><param name="city">Oslo</param><param name="days">3</param></function>""" * 2,
    "ernie": f"<think>\n{THOUGHT}\n</think>\n\n<response>\n{SAID}\n</response>"
    + f"""\n<tool_call>\n{{"name": "get_weather", "arguments": {ARGUMENTS}}}\n</tool_call>""" * 2,
    "muse": f" to=self<|message|>{THOUGHT}<|eom|><|start|>assistant to=user<|message|>{SAID}"
    + """<|eom|><|start|>assistant to=get_weather<|message|><atem:function_calls>
<atem:invoke name="get_weather">
<atem:parameter name="city">Oslo</atem:parameter>
<atem:parameter name="days">3</atem:parameter>
</atem:invoke>
</atem:function_calls>"""
    * 2,
    "inkling": f"<|content_thinking|>{THOUGHT}<|end_message|><|message_model|><|content_text|>{SAID}<|end_message|>"
    + (
        "<|message_model|>get_weather<|content_invoke_tool_json|>"
        f'{{"name":"get_weather","args":{ARGUMENTS}}}<|end_message|>'
    )
    * 2,
    "olmo": f"<think>{THOUGHT}</think>{SAID}<function_calls>"
    'get_weather(city="Oslo", days=3)\nget_weather(city="Oslo", days=3)</function_calls>',
    "granite": f"<think>{THOUGHT}</think><response>{SAID}</response><|tool_call|>"
    f'[{{"name": "get_weather", "arguments": {ARGUMENTS}}}, {{"name": "get_weather", "arguments": {ARGUMENTS}}}]',
}
TEXTS["hunyuan 4"] = TEXTS["hunyuan 3"].replace("<tool_sep:opensource>", "").replace("opensource", "6124c78e")
TEXTS["deepseek 4.1"] = TEXTS["deepseek, markup"].replace("function_", "").replace("DSML｜", "DSML｜ ")

MARKS = {  # what the chat templates of these models have in them
    "hermes": '<tool_call>\n{"name": "',
    "qwen-coder": "<tool_call>\n<function=...><parameter=",
    "glm": "<tool_call>{{ name }}<arg_key>",
    "minimax": "<minimax:tool_call> <invoke name=",
    "minimax, tagged": "{%- set token = ']<]minimax[>[' %}<tool_call>",
    "deepseek": "<｜tool▁calls▁begin｜><｜tool▁sep｜>",
    "deepseek, fenced": "<｜tool▁calls▁begin｜><｜tool▁sep｜> ```json",
    "deepseek, markup": "'｜DSML｜'",
    "mistral": "[TOOL_CALLS] [ARGS]",
    "mistral, list": "[TOOL_CALLS]",
    "gemma": "<|tool_call>call:",
    "harmony": "<|start|>assistant<|channel|>",
    "kimi": "<|tool_call_begin|><|tool_call_argument_begin|>",
    "lfm": "List of tools: <|tool_list_start|>[",
    "gigachat": "<|function_call|>",
    "gigachat, role": "'function call' <|role_sep|>",
    "llama": """Environment: ipython {{- '"parameters": ' }}""",
    "llama, python": "[func_name1(param1=value1, param2=value2), func_name2(...)]",
    "cohere": "<|START_ACTION|>[",
    "hunyuan": '<tool_calls>[{"name": "func_name1"',
    "hunyuan 3": "{% set HYTK = ':opensource' %}'<tool_sep{}><arg_key{}>'.format(HYTK)",
    "hunyuan 4": "{% set HYTK = ':6124c78e' %}'<arg_key{}>'.format(HYTK)",
    "deepseek 4.1": "'｜DSML｜' ' calls>'",
    "muse": "to=self <atem:invoke",
    "inkling": "<|content_invoke_tool_json|> add_generation_prompt",
    "inkling 2": "<|content_invoke_tool_json|>",
    "olmo": "<functions> <function_calls>",
    "minimax, text": "'<tool_calls>'",
    "nemotron 2": "<TOOLCALL>[",
    "seed": "<seed:tool_call> <function= <parameter=",
    "minicpm": """'<function name="' '<param name="'""",
    "ernie": "<tool_call> <response>",
    "granite": "respond with <|tool_call|> followed by a JSON list of tools used",
}


def model(name: str = "", **more: Any) -> Any:
    """As much of a tokenizer as is looked at."""
    return SimpleNamespace(**{"chat_template": MARKS.get(name), "added_tokens_encoder": {}, **more})


def together(parts: list[Part]) -> tuple[str, str, list[tuple[str, str]]]:
    calls = [tuple(part.call) for part in parts if part.call is not None]
    return "".join(part.reasoning for part in parts), "".join(part.content for part in parts), calls  # type: ignore[return-value]


OWN = {  # a response template as tokenizers bring them
    "start_anchor": "<|me|>",
    "fields": {
        "thinking": {"open": "((", "close": "))", "content": "text"},
        "tool_calls": {
            "open": "!!",
            "close": "??",
            "repeats": True,
            "content": "json",
            "transform": {"type": "function", "function": "{content}"},
        },
        "content": {"content": "text", "optional": False},
    },
}
