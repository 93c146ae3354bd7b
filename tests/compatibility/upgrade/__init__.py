"""A rolling deploy from the previous release to the working tree and back, with real processes under load.

`__main__` runs the deploy, and `totals` checks the calls. The nodes run `shop`, and the clients run `load`. Both releases
import these two modules and `ledger`, so they may use only the API of the previous one.

To add a kind of call, add its actor to `shop`, and a `Kind` to `load.KINDS`.
"""
