"""Says whether it lives and is ready, which is all that its deployment asks of it."""

import os
from wsgiref.simple_server import make_server


def app(request, respond):
    known = request['PATH_INFO'] in ('/health', '/ready')
    respond('200 OK' if known else '404 Not Found', [('Content-Type', 'text/plain')])
    return [b'ok\n' if known else b'not found\n']


if __name__ == '__main__':
    make_server(os.environ.get('ADDRESS', '127.0.0.1'), 8080, app).serve_forever()
