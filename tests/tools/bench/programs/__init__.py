"""The measured programs. Each runs in its own process and prints its figures as one JSON object.

A program fails if its totals are wrong. Some programs on other frameworks repeat the work less often.
"""
