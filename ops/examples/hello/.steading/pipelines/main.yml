name: hello
on: push

env:
  GREETING: Hello

jobs:
  plan:
    runs-on: ubuntu-latest
    outputs:
      names: ${{ steps.choose.outputs.names }}
    steps:
      - uses: actions/checkout@v4
      - name: Read the names
        id: choose
        run: echo "names=$(cat names.json)" >> "$GITHUB_OUTPUT"

  greet:
    needs: plan
    runs-on: ubuntu-latest
    strategy:
      matrix:
        name: ${{ fromJSON(needs.plan.outputs.names) }}
        include:
          - name: farm
            loud: true
    outputs:
      said: ${{ steps.say.outputs.said }}
    steps:
      - name: Greet
        id: say
        env:
          NAME: ${{ matrix.name }}
        run: |
          said="$GREETING, $NAME"
          echo "$said"
          echo "said=$said" >> "$GITHUB_OUTPUT"
      - name: Greet loudly
        if: matrix.loud
        run: echo "${{ steps.say.outputs.said }}!!!"

  collect:
    needs: [plan, greet]
    runs-on: ubuntu-latest
    steps:
      - name: Print the outputs
        run: |
          echo 'planned: ${{ join(fromJSON(needs.plan.outputs.names), ', ') }}'
          echo 'last greeting: ${{ needs.greet.outputs.said }}'
