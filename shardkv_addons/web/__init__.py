"""The read-only web page of a controller, with a live view of the cluster.

Begin with `server.py`, which checks the browser's login, and serves the page and its JSON data. The browser
polls for that data, which passes these files in order:

    server.py       fetches an overview of the cluster (`shardkv_ops/observe/`), and caches it for all browsers
    history.py      keeps the recent rates and latencies, for the charts
    document.py     builds the JSON document, reduced to what the user may see
    page.js         shows it in `page.html`, with `charts.js` and `keyspace.js`

`heat.html` and `heat.js` are a second page, with the heat map. Both pages use `common.js` and `style.css`.
`assets.py` bundles a page with those files, so that it is one response and needs no network.
"""
