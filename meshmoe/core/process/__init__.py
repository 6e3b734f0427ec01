"""What this process knows about itself: how it was installed, and how long its start took."""
