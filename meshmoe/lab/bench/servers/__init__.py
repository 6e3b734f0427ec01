"""``meshmoe bench http``: starts real servers, and times them through HTTP."""
