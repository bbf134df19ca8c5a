const assert = require('node:assert');
const { test } = require('node:test');
const { answer } = require('./server');

test('it says its name', () => assert.equal(answer({}, { end: (text) => text }), 'frontend is well\n'));
