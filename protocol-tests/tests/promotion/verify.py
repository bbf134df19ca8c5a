"""verify.py KEYS ENVELOPE FILE: whether others' libraries take the farm's provenance."""

import hashlib
import json
import sys

from cryptography.hazmat.primitives import serialization
from google.protobuf import json_format
from in_toto_attestation.predicates.provenance.v1 import provenance_pb2
from in_toto_attestation.v1 import statement_pb2
from in_toto_attestation.v1.statement import Statement
from securesystemslib.dsse import Envelope
from securesystemslib.signer import SSlibKey

keys, envelope, file = (open(name, 'rb').read() for name in sys.argv[1:])
envelope = Envelope.from_dict(json.loads(envelope))
# The key's name is a hint, and no evidence: any key gets the name that the signature asks for.
key = SSlibKey.from_crypto(serialization.load_pem_public_key(keys), keyid=next(iter(envelope.signatures)))
envelope.verify([key], 1)
statement = json_format.Parse(envelope.payload, statement_pb2.Statement())
Statement.copy_from_pb(statement).validate()
json_format.ParseDict(json_format.MessageToDict(statement.predicate), provenance_pb2.Provenance())
assert hashlib.sha256(file).hexdigest() in [it.digest['sha256'] for it in statement.subject], 'of another file'
