"""`python fetch.py HOST USER:TOKEN` prints a node's web page data, and the metric names of each target."""

import json
import re
import ssl
import sys
from base64 import b64encode
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

if __name__ == "__main__":
    host, login = sys.argv[1:]
    fetch = build_opener(
        ProxyHandler({}), HTTPSHandler(context=ssl.create_default_context(cafile="pki/ca.pem"))
    ).open
    headers = {"Authorization": f"Basic {b64encode(login.encode()).decode()}"}
    print(json.dumps(json.load(fetch(Request(f"https://{host}:7402/api/cluster", headers=headers)))))
    targets = [group["targets"][0] for group in json.load(fetch(f"http://{host}:7401/targets"))]
    texts = {target: fetch(f"http://{target}/metrics").read().decode() for target in targets}
    print(json.dumps({target: re.findall(r"(?m)^# TYPE (\w+)", text) for target, text in texts.items()}))
