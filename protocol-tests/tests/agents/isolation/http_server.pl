# Usage: perl http_server.pl ADDRESS:PORT TEXT [detach]
#
# Answers every HTTP request with TEXT. Prints `listening`, or detaches, once clients can connect.
use strict;
use IO::Socket::INET;

my ($address, $text, $detach) = @ARGV;
my $server = IO::Socket::INET->new(LocalAddr => $address, Listen => 64, ReuseAddr => 1)
  or die "cannot listen on $address: $!";
$SIG{PIPE} = 'IGNORE';
exit if $detach && fork;
print "listening\n" unless $detach;
close STDOUT;
close STDERR;
while (my $client = $server->accept) {
  while (<$client>) { last if /^\r?$/ }
  print $client "HTTP/1.0 200 OK\r\n\r\n$text";
  close $client;
}
