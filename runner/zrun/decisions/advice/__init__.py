"""What the user can do about a fault that has failed the job."""
