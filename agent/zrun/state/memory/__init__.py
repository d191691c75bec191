"""When and how a rank copies its state to host memory that outlives it."""
