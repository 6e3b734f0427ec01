"""Released members of `meshmoe.engine` that the engine no longer uses."""
