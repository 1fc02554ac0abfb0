# Evaluates the expressions of `{= =}`, with the variables and functions that GNU parallel documents for them.
#
# A request on standard input has fields that each end with NUL: the expression, the sequence number, the number of
# commands, the item, the number of the command's items, and those. The response is a letter, a text and NUL.

sub seq { $Swarm::sequence }
sub total_jobs { $Swarm::total }
sub skip { $Swarm::is_skipped = 1; "" }
sub uq { $Swarm::is_unquoted = 1; "" }
sub slot { die "slot() is not supported; use {%}\n" }
sub pQ { quotemeta($_[0]) }

sub Q {
    my ($text) = @_;
    return $text if $text =~ m{\A[-\w.+/]+\z}a;
    $text =~ s/'/'"'"'/g;
    return "'$text'";
}

# No lexical variable may be visible here, since an expression could use its name.
sub Swarm::compile { eval "sub { $_[0]\n}" }

sub Swarm::read_field {
    local $/ = "\0";
    defined(my $field = <STDIN>) or exit;
    chomp $field;
    return $field;
}

# What an expression prints must not mix with the responses.
open(my $responses, ">&", \*STDOUT) or die $!;
open(STDOUT, ">&", \*STDERR) or die $!;
binmode $_ for \*STDIN, $responses;
select((select($responses), $| = 1)[0]);
$job = bless {};

my %compiled;
while (1) {
    (my $expression, $Swarm::sequence, $Swarm::total, my $item, my $count) = map { Swarm::read_field() } 1 .. 5;
    @arg = (undef, map { Swarm::read_field() } 1 .. $count);
    $Swarm::is_skipped = $Swarm::is_unquoted = 0;
    local $_ = $item;
    my $function = $compiled{$expression} ||= Swarm::compile($expression);
    my $response = !($function && eval { $function->(); 1 }) ? "e$@"
        : $Swarm::is_skipped ? "s"
        : /\0/ ? "ethe result contains a NUL byte"
        : ($Swarm::is_unquoted ? "u" : "q") . $_;
    local ($\, $,);
    print $responses $response, "\0";
}
