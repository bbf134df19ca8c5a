# For `git submodule foreach`, with this text in $RENEW. A submodule that was laid out anew takes the place of the repository
# that an earlier checkout left, but for the submodules of that one. Those come first: they may still need it.
[ -d .git ] || exit 0
old=$earlier/modules/$name
[ -n "$earlier" ] && [ -d "$old" ] || old=$(git -C "$toplevel" rev-parse --absolute-git-dir)/modules/$name
# A step's own clone keeps those in itself.
if [ -d "$old/modules" ] || [ -d .git/modules ]; then
  earlier=$old git submodule --quiet foreach 'eval "$RENEW"' || exit
fi
[ ! -d "$old/modules" ] || [ -e .git/modules ] || mv "$old/modules" .git/ || exit
rm -rf "$old"
