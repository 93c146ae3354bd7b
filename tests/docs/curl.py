"""Stands in for curl with the options that the tutorials use, so that their test needs only Python."""

import argparse

import httpx


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("url")
    parser.add_argument("-X", dest="method", default="GET")
    parser.add_argument("-H", dest="headers", action="append", default=[])
    parser.add_argument("--retry", type=int, default=0)
    options = parser.parse_args()
    headers: dict[str, str] = dict(header.split(": ") for header in options.headers)
    for retries_left in range(options.retry, -1, -1):
        response = httpx.request(options.method, options.url, headers=headers, timeout=60, trust_env=False)
        if not (response.is_server_error and retries_left):
            print(response.text)
            return


if __name__ == "__main__":
    main()
