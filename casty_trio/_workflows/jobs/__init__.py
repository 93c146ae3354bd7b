"""Jobs: workflows of one step that are made from functions. Read `job.py` first, and then `starter.py`.

Jobs stand on workflows. So the parts that workflows need, too, lie below this folder: `run_ids.py` and `steps/arguments.py`.
"""
