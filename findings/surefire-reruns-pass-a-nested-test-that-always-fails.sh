#!/usr/bin/env bash
# With `rerunFailingTestsCount`, one would expect Surefire to pass only a test that has passed in one of its tries.
# From 3.5.4 to 3.5.6 it takes methods of one name in the `@Nested` classes of a test class for tries of one test.
# One that fails each time is then a flake, because its namesake has passed, and the build succeeds. The JUnit report
# has one case for both, with `flakyFailure` and no `failure`. Use 3.5.3 or 3.6.0, or no reruns.
set -euo pipefail

version=3.5.6
mended=3.6.0
junit=5.13.4
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
mkdir -p src/test/java
cat >pom.xml <<END
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>example</groupId><artifactId>stores</artifactId><version>1</version>
  <properties><maven.compiler.source>8</maven.compiler.source><maven.compiler.target>8</maven.compiler.target></properties>
  <dependencies><dependency>
    <groupId>org.junit.jupiter</groupId><artifactId>junit-jupiter</artifactId><version>$junit</version><scope>test</scope>
  </dependency></dependencies>
</project>
END
cat >src/test/java/StoreTest.java <<'END'
import org.junit.jupiter.api.*;

class StoreTest {
  @Nested class OnDisk { @Test void saves() { Assertions.fail("never works"); } }
  @Nested class InMemory { @Test void saves() {} }
}
END
maven() { mvn --batch-mode "-Dmaven.repo.local=$folder/packages" "$@" >log 2>&1; }
maven org.apache.maven.plugins:maven-compiler-plugin:3.13.0:testCompile || { tail log; exit 1; }
try() {
  local code=0
  rm -rf target/surefire-reports
  maven "org.apache.maven.plugins:maven-surefire-plugin:$1:test" "-Dsurefire.rerunFailingTestsCount=$2" || code=$?
  echo "status $code, $(cat target/surefire-reports/*.xml | grep -oE '<(testcase|failure|flakyFailure) ' | tr -d '<' |
    LC_ALL=C sort | uniq -c | xargs)"
}
once=$(try $version 0) again=$(try $version 2) later=$(try $mended 2)

echo "Surefire $version, JUnit $junit"
echo "expected: status 1, two cases and one failure, however often it is tried"
echo "seen:     without reruns: $once; with two: $again; with two in $mended: $later"
[ "$once" = "status 1, 1 failure 2 testcase" ]
[ "$again" = "status 0, 3 flakyFailure 1 testcase" ]
[ "$later" = "$once" ]
