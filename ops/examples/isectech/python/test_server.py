import unittest

from server import service


class Health(unittest.TestCase):
    def test_it_says_its_name(self):
        self.assertEqual(service('siem')({}, lambda *_: None), [b'siem is well\n'])
