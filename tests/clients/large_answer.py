"""large_answer.py URL: fetches an API response with requests, which accepts compression.

Prints its encoding, uncompressed size in bytes and number of series as one JSON object.
"""

import json
import sys

import requests

answer = requests.get(sys.argv[1], timeout=120)
answer.raise_for_status()
series = len(answer.json()["data"]["result"])
print(json.dumps({"encoding": answer.headers.get("Content-Encoding"), "bytes": len(answer.content), "series": series}))
