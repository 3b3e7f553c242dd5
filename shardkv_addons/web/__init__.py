"""The read-only web page of a controller, with a live view of the cluster.

Begin with `server.py`, which checks the browser's login, and serves the page and the JSON data of
`shardkv_ops/observe/live/view.py`. In the browser, `page.js` polls for that data, and shows it in `page.html`,
with `charts.js` and `keyspace.js`.

`heat.html` and `heat.js` are a second page, with the heat map. Both pages use `common.js` and `style.css`.
`assets.py` bundles a page with those files, so that it is one response and needs no network.
"""
