name: trivy-action, on this machine
description: Lists packages of an image for which Debian has published a security fix
inputs:
  image-ref: {required: true}
  format: {required: false}
  output: {required: true}
runs:
  using: composite
  steps:
    - shell: bash
      env: {IMAGE: '${{ inputs.image-ref }}', REPORT: '${{ inputs.output }}'}
      run: |
        echo "stands for aquasecurity/trivy-action - knows no vulnerability by name: asks Debian for security fixes that $IMAGE lacks"
        docker run --rm --user root --entrypoint sh "$IMAGE" -c 'apt-get -qq update --error-on=any && apt-get -sqq upgrade' > upgrades
        # Inst openssl [3.5.1-1] (3.5.1-1+deb13u1 Debian-Security:13/stable-security [amd64])
        python3 - upgrades "$REPORT" <<'END'
        import json, re, sys
        found = re.findall(r'^Inst (\S+) \[(\S+)\] \((\S+) [^)]*Debian-Security', open(sys.argv[1]).read(), re.M)
        results = [{'ruleId': name, 'message': {'text': f'{name} {old} is fixed in {new}'}} for name, old, new in found]
        json.dump({'version': '2.1.0', 'runs': [{'tool': {'driver': {'name': 'apt'}}, 'results': results}]}, open(sys.argv[2], 'w'), indent=1)
        print(*(result['message']['text'] for result in results), f'{len(results)} packages lack a security fix', sep='\n')
        END
