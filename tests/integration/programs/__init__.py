"""Generate small user programs, run them on real servers, and compare the results with a model.

    python -m tests.integration.programs --programs 5000 --seed 7

| modules                                 | job                                                |
|-----------------------------------------|----------------------------------------------------|
| `syntax`, `configuration`               | a program's tree, and the setup on which it runs   |
| `grammar`, `printer`                    | generate a tree from a seed, and print it          |
| `connection_sends`                      | add `send(connection=...)` to a generated tree     |
| `routed_sends`                          | add a send through another bind, database or table |
| `plain_starts`                          | add sagas and events outside global transactions   |
| `connection_sagas`                      | add sagas and events on the program's connections  |
| `schedule`                              | order the steps of a program's tasks               |
| `model`, `frames`, `calls`, `tenants`   | work out the results that the manual allows        |
| `savepoints`, `locks`                   | follow rollbacks, and each lock's next holder      |
| `grounds`                               | the refusals that need a cause in the program      |
| `effects`, `errors`, `reporting`        | record a run; `Undecided` lists the open results   |
| `world`, `databases`, `stacks`, `hosts` | run a program, and collect its rows and leaks      |
| `shrinker`                              | reduce a disagreement to a runnable file           |
| `campaign`, `servers`, `jobs`, `worker` | run a range of seeds in several processes          |
| `known_faults`                          | the released faults that the generator must find   |

To add a statement, give it a class in `syntax`, a method and a weight in `grammar`, a case in
`printer`, and a method of `frames.Frame`. A new variant of a statement needs only a field with a
default, which the shrinker then tries. Any change to the grammar changes the programs of all seeds.
"""
