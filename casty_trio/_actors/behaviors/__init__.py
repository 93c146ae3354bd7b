"""The values with which a program describes its actors. Other folders run them.

Start with `behavior`.
"""
