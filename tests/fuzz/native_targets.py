"""The fuzz targets in the C library. ``make sanitize-cpu`` also notices their reads and writes beyond a buffer."""

from tests.fuzz import groups, relay

NATIVE_TARGETS = {
    "relay_calls": relay.relay_calls,
    "relay_replies": relay.relay_replies,
    "raw_frames": groups.raw_frames,
    "frames": groups.frames,
    "group_results": groups.group_results,
}

NATIVE_SEEDS = {
    "relay_calls": relay.call_seeds,
    "relay_replies": relay.reply_seeds,
    "raw_frames": groups.raw_frame_seeds,
    "frames": groups.frame_seeds,
    "group_results": groups.result_seeds,
}
"""The function that returns each target's first inputs."""
