// The dashboard, which says whether it is well.
exports.answer = (_, response) => response.end('frontend is well\n');

if (require.main === module) require('node:http').createServer(exports.answer).listen(process.env.PORT, '127.0.0.1');
