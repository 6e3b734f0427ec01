"""The limits on a request that both the API's schema and the engine enforce."""

from __future__ import annotations

STOP_STRINGS_MAX = 256
LOGIT_BIAS_MAX = 1024
