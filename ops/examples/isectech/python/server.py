"""server.py NAME: a service that says whether it is well."""

import os
import sys
from wsgiref.simple_server import make_server


def service(name):
    def answer(_, start):
        start('200 OK', [('content-type', 'text/plain')])
        return [f'{name} is well\n'.encode()]
    return answer


if __name__ == '__main__':
    make_server('127.0.0.1', int(os.environ['PORT']), service(sys.argv[1])).serve_forever()
