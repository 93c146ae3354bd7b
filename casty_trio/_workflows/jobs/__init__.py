"""Jobs: workflows of one step that are made from functions. Read `job.py` first."""
