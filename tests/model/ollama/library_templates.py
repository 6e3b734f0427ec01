"""Go templates with the turns, the tools and the reasoning of those in Ollama's library, but in other words."""

_LAST = "{{- $last := eq (len (slice $.Messages $at)) 1 }}"

LLAMA_3 = (
    """\
{{- if or .System .Tools }}<|start_header_id|>system<|end_header_id|>

{{ .System }}{{ with .Tools }} You have {{ len . }} functions.{{ end }}<|eot_id|>
{{- end }}
{{- range $at, $_ := .Messages }}"""
    + _LAST
    + """
{{- if eq .Role "system" }}{{ continue }}{{ end -}}
<|start_header_id|>{{ if eq .Role "tool" }}ipython{{ else }}{{ .Role }}{{ end }}<|end_header_id|>

{{ if and $.Tools $last (eq .Role "user") }}Reply as {"name": NAME, "parameters": OBJECT}.
{{ range $.Tools }}{{ json . }}
{{ end }}{{ end }}
{{- range .ToolCalls }}{"name": "{{ .Function.Name }}", "parameters": {{ .Function.Arguments }}}
{{- else }}{{ .Content }}{{ end }}
{{- if or (not $last) (ne .Role "assistant") }}<|eot_id|>{{ end }}
{{- if and $last (ne .Role "assistant") }}<|start_header_id|>assistant<|end_header_id|>

{{ end }}
{{- end }}"""
)

DEEPSEEK_R1 = (
    "{{ .System }}{{ range $at, $_ := .Messages }}"
    + _LAST
    + """
{{- if eq .Role "user" }}<｜User｜>{{ .Content }}{{ end }}
{{- if eq .Role "assistant" }}<｜Assistant｜>
{{- if and $.IsThinkSet $last .Thinking }}<think>
{{ .Thinking }}
</think>{{ end }}{{ .Content }}{{ if not $last }}<｜end▁of▁sentence｜>{{ end }}
{{- else if $last }}<｜Assistant｜>{{ if and $.IsThinkSet (not $.Think) }}{{ "<think>\\n\\n</think>\\n\\n" }}{{ end }}
{{- end }}{{ end }}"""
)

QWEN_3 = (
    """\
{{- $question := -1 }}
{{- range $at, $message := .Messages }}{{ if eq $message.Role "user" }}{{ $question = $at }}{{ end }}{{ end }}
{{- if or .System .Tools }}<|im_start|>system
{{ .System }}
{{- range .Tools }}
{"type": "function", "function": {{ json .Function }}}
{{- end }}<|im_end|>
{{ end }}
{{- range $at, $_ := .Messages }}"""
    + _LAST
    + """
{{- if eq .Role "user" }}<|im_start|>user
{{ .Content }}{{ if and $.IsThinkSet (eq $at $question) }} /{{ if not $.Think }}no_{{ end }}think{{ end }}<|im_end|>
{{ else if eq .Role "assistant" }}<|im_start|>assistant
{{ if and .Thinking (gt $at $question) }}<think>{{ .Thinking }}</think>
{{ end }}{{ .Content }}
{{- range .ToolCalls }}<tool_call>
{"name": "{{ .Function.Name }}", "arguments": {{ .Function.Arguments }}}
</tool_call>{{ end }}{{ if not $last }}<|im_end|>
{{ end }}
{{- else if eq .Role "tool" }}<|im_start|>user
<tool_response>
{{ .Content }}
</tool_response><|im_end|>
{{ end }}
{{- if and $last (ne .Role "assistant") }}<|im_start|>assistant
{{ if and $.IsThinkSet (not $.Think) }}{{ "<think>\\n\\n</think>\\n\\n" }}{{ end }}
{{- end }}{{ end }}"""
)

QWEN_2 = """\
{{- if .Messages }}{{ if or .System .Tools }}<|im_start|>system
{{ .System }}{{ range .Tools }}
{{ . | json }}{{ end }}<|im_end|>
{{ end }}
{{- range .Messages }}{{ if ne .Role "system" }}<|im_start|>{{ .Role }}
{{ if .Content }}{{ .Content }}{{ else if .ToolCalls }}<tool_call>
{{ range .ToolCalls }}{"name": "{{ .Function.Name }}", "arguments": {{ json .Function.Arguments }}}
{{ end }}</tool_call>{{ end }}<|im_end|>
{{ end }}{{ end }}<|im_start|>assistant
{{ else }}{{ .Prompt }}{{ end }}{{ .Response }}"""

_FILL_IN = "{{ if .Suffix }}<|fim_prefix|>{{ .Prompt }}<|fim_suffix|>{{ .Suffix }}<|fim_middle|>{{ else }}"
CODER = _FILL_IN + QWEN_2 + "{{ end }}"
BASE_CODER = _FILL_IN + "{{ .Prompt }}{{ end }}"

_MISTRAL = """\
{{- range $at, $_ := .Messages }}
{{- if eq .Role "user" }}
{{- if and $.Tools (le (len (slice $.Messages $at)) 3) }}[AVAILABLE_TOOLS]{{ $.Tools }}[/AVAILABLE_TOOLS]{{ end -}}
[INST]{{ if eq $at 1 }}{{ (index $.Messages 0).Content }} {{ end }}{{ .Content }}[/INST]
{{- else if eq .Role "tool" }}[TOOL_RESULTS]{{ .Content }}[/TOOL_RESULTS]
{{- else if eq .Role "assistant" }}{{ .Content }}CALLS</s>
{{- end }}{{ end }}"""

MISTRAL = _MISTRAL.replace(
    "CALLS<",
    """{{ with $calls := .ToolCalls }}[TOOL_CALLS] [{{ range $number, $call := $calls }}{{ if $number }}, {{ end -}}
{"name": {{ printf "%q" $call.Function.Name }}, "arguments": {{ $call.Function.Arguments }}}{{ end }}]{{ end }}<""",
)
MINISTRAL = _MISTRAL.replace(
    "CALLS<", "{{ range .ToolCalls }}[TOOL_CALLS]{{ .Function.Name }}[ARGS]{{ .Function.Arguments }}{{ end }}<"
)

PHI_4 = """\
{{- range .Messages }}<|im_start|>{{ .Role }}<|im_sep|>
{{ .Content }}<|im_end|>
{{ end }}<|im_start|>assistant<|im_sep|>
"""

HARMONY = """\
<|start|>system<|message|>
{{- if and .IsThinkSet .Think (ne .ThinkLevel "") }}Reasoning: {{ .ThinkLevel }}{{ end }}<|end|>
{{- if or .Tools .System }}<|start|>developer<|message|>
{{- range .Tools }}// {{ .Function.Description }}
type {{ .Function.Name }} = (_: {
{{- range $name, $property := .Function.Parameters.Properties }}
  {{ $name }}: {{ $property | toTypeScriptType }}, // {{ $property.Type }} {{ $property.Enum }}
{{- end }}}) => any; {{ .Function.Parameters.Required }}
{{ end }}{{ .System }}<|end|>{{ end }}
{{- $question := -1 }}{{ range $at, $_ := .Messages }}{{ if eq .Role "user" }}{{ $question = $at }}{{ end }}{{ end }}
{{- range $at, $message := .Messages }}
{{- if eq .Role "user" }}<|start|>user<|message|>{{ .Content }}<|end|>
{{- else if eq .Role "tool" }}<|start|>functions.{{ $message.ToolName }} to=assistant<|message|>{{ .Content }}<|end|>
{{- else if eq .Role "assistant" }}
{{- if and .Thinking (gt $at $question) }}<|start|>assistant<|channel|>analysis<|message|>{{ .Thinking }}<|end|>
{{- end }}
{{- if gt (len .Content) 0 }}<|start|>assistant<|channel|>final<|message|>{{ .Content }}<|end|>{{ end }}
{{- range .ToolCalls }}<|start|>assistant<|channel|>commentary to=functions.{{ .Function.Name }}<|message|>
{{- .Function.Arguments }}<|call|>{{ end }}
{{- end }}{{ end }}<|start|>assistant"""
