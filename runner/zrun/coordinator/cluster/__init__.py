"""All jobs and nodes of one coordinator, and the pipeline from an event to its actions."""
