#!/bin/sh
# Written by Steading. Keeps origin/BRANCH at the run's unpushed commit when a fetch would move it
# to a commit that lacks the unpushed work.
[ "$1" = committed ] || exit 0
read -r ref commit pushed <<END
$(git config steading.unpushed)
END
while read -r _ new name; do
  [ "$name" = "$ref" ] && [ "$new" != "$commit" ] || continue
  base=$(git merge-base "$commit" "$new" 2>/dev/null)
  if [ "$new" = "$pushed" ] || [ "${base:-$commit}" != "$commit" ]; then
    git update-ref "$ref" "$commit" </dev/null
    # Delete the reflog entry that update-ref just added. If it stayed, `git pull --rebase` would
    # assume that a force push had removed the unpushed commits, and would drop them.
    git reflog delete "$ref@{0}" </dev/null
  fi
done
