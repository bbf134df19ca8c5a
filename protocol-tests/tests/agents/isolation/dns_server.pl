# Usage: perl dns_server.pl ADDRESS:PORT NAME ANSWER
#
# Resolves NAME to the IPv4 address ANSWER, and no other name. Prints `listening` once clients can ask.
use strict;
use IO::Socket::INET;

my ($address, $name, $answer) = @ARGV;
my $server = IO::Socket::INET->new(LocalAddr => $address, Proto => 'udp')
  or die "cannot listen on $address: $!";
my $encoded_name = pack('(C/a)*', split(/\./, $name), '');
print "listening\n";
close STDOUT;
while (my $client = $server->recv(my $query, 512)) {
  my ($asked, $type, $class) = substr($query, 12) =~ /^([^\0]*\0)(..)(..)/s or next;
  my $is_known = lc($asked) eq $encoded_name;
  my $record = $is_known && $type eq "\0\1" ? pack('nnnNn', 0xc00c, 1, 1, 60, 4) . inet_aton($answer) : '';
  my $header = substr($query, 0, 2) . pack('n5', $is_known ? 0x8180 : 0x8183, 1, $record ? 1 : 0, 0, 0);
  $server->send($header . $asked . $type . $class . $record, 0, $client);
}
