"""pack.py HOST:PORT/NAME FOLDER COMMAND...: pushes a folder as an OCI image of one layer, over plain HTTP, and prints
its name with its digest. The same files give the same digest. It stands for `docker build` and `docker push`."""

import hashlib
import io
import json
import sys
import tarfile
import urllib.parse
import urllib.request

image, folder, *command = sys.argv[1:]
root = 'http://{}/v2/{}/'.format(*image.split('/', 1))


def send(method, url, data, kind='application/octet-stream'):
    return urllib.request.urlopen(urllib.request.Request(urllib.parse.urljoin(root, url), data, {'content-type': kind}, method=method))


def digest(data):
    return 'sha256:' + hashlib.sha256(data).hexdigest()


def blob(kind, data):
    to = send('POST', 'blobs/uploads/', b'').headers['location']
    send('PUT', f'{to}{"&" if "?" in to else "?"}digest={digest(data)}', data)
    return {'mediaType': 'application/vnd.oci.image.' + kind, 'digest': digest(data), 'size': len(data)}


def plain(entry):
    entry.mtime, entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, 0, '', ''
    return entry


layer = io.BytesIO()
with tarfile.open(fileobj=layer, mode='w') as tar:
    tar.add(folder, '.', filter=plain)
layer = layer.getvalue()
config = {'architecture': 'amd64', 'os': 'linux', 'config': {'Entrypoint': command}, 'rootfs': {'type': 'layers', 'diff_ids': [digest(layer)]}}
kind = 'application/vnd.oci.image.manifest.v1+json'
manifest = json.dumps({'schemaVersion': 2, 'mediaType': kind, 'config': blob('config.v1+json', json.dumps(config).encode()),
                       'layers': [blob('layer.v1.tar', layer)]}).encode()
send('PUT', 'manifests/' + digest(manifest), manifest, kind)
print(f'{image}@{digest(manifest)}')
