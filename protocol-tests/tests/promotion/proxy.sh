# proxy.sh shift|observe|check: a deployment behind HAProxy, which has a backend for each environment and in it a
# server for each version, named by its digest. The story's own lines for the environment come first.
set -eu
verb=$1
ask() { exec 3<>"/dev/tcp/$1"; printf "$2" >&3; cat <&3; }
note() { echo "$ENVIRONMENT $1 ${EPOCHREALTIME/./}" >> DIR/calls; }
hold() { [ -e "DIR/go-$ENVIRONMENT" ] || note held; until [ -e "DIR/go-$ENVIRONMENT" ]; do sleep 0.05; done; }
[ $verb != shift ] || note "$PHASE-$WEIGHT"
[ ! -e "DIR/$ENVIRONMENT.sh" ] || . "DIR/$ENVIRONMENT.sh"
case $verb in
  shift)
    all="set weight $ENVIRONMENT/${NEW:7} $WEIGHT"
    [ -z "$OLD" ] || all="$all; set weight $ENVIRONMENT/${OLD:7} $((100 - WEIGHT))"
    ask ADMIN "$all\n" > /dev/null ;;
  observe)
    ask ADMIN "show servers state $ENVIRONMENT\n" |
      awk -v env="$ENVIRONMENT" '$2 == env { all = all comma "\"sha256:" $4 "\": " $8; comma = "," } END { print "{" all "}" }' ;;
  check)
    answer=$(ask FRONT "GET / HTTP/1.0\r\nhost: $ENVIRONMENT\r\nversion: ${NEW:7}\r\n\r\n")
    [[ $answer == HTTP/1.?\ 200* ]] || { note failed; exit 1; } ;;
esac
