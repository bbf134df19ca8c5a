#!/usr/bin/env bash
# Runs three cacheable tasks through Gradle.
set -euo pipefail
# Java takes the home folder from the user database, not from HOME.
export GRADLE_USER_HOME="$HOME/.gradle"
mkdir -p "$GRADLE_USER_HOME/init.d"
cp "$LINES" "$GRADLE_USER_HOME/init.d/steading.gradle"
echo org.gradle.caching=true >"$GRADLE_USER_HOME/gradle.properties"

echo "rootProject.name = 'tiny'" >settings.gradle
cat >build.gradle <<'EOF'
['a', 'b', 'c'].each { unit ->
    def source = file("${unit}.txt")
    def target = file("build/${unit}.out")
    tasks.create(unit) {
        inputs.file(source).withPropertyName('source').withPathSensitivity(PathSensitivity.NONE)
        outputs.file(target).withPropertyName('target')
        outputs.cacheIf { true }
        doLast { target.text = source.text }
    }
}
println "version: $gradle.gradleVersion"
EOF
for unit in a b c; do echo "$unit-$SALT" >$unit.txt; done

# Not --offline: it turns the remote cache off. The local cache starts empty.
export JAVA_TOOL_OPTIONS='-XX:TieredStopAtLevel=1 -XX:+UseSerialGC'
gradle --no-daemon --console plain a b c | tee log
for unit in a b c; do
  test "$(cat build/$unit.out)" = "$unit-$SALT"
done

grep '^version: ' log
echo "hits: $(grep -c ' FROM-CACHE$' log)"
