# What Podman calls in the place of $runtime. Whoever asks for the job's $user wants files that the steps can change
# again: in a container that is root, who is that user outside.
for word; do
  case $last in
    --bundle | -b) file=$word/config.json ;;
    --process | -p) file=$word ;;
  esac
  last=$word
done
if [ -n "$file" ]; then
  sed -i -e "s/\"\([ug]id\)\": *$user\([,}]\)/\"\1\":0\2/g" \
    -e 's/"cgroupsPath": *"[^"]*",//' -e ":a; s/\(\"additionalGids\": *\[[0-9, ]*\)\b$user\b/\10/; ta" "$file"
fi
exec "$runtime" "$@"
