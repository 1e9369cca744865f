// Runs an example by its name, and passes the other arguments on to it.
//
//   npm run example -- tickets
import { spawnSync } from "node:child_process"
import { globSync } from "node:fs"
import { basename, dirname, join } from "node:path"

const root = dirname(import.meta.dirname)
const find = (pattern) => globSync(pattern, { cwd: root })

/** The entry file of each example, and its first arguments. */
const examples = new Map([
  ...find("examples/*/main.ts").map((file) => [basename(dirname(file)), [file]]),
  // The starter runs as a separate project, which the CLI writes.
  ["starter", ["src/internal/tools/cli/main.ts", "init"]]
])

const [name, ...args] = process.argv.slice(2)

if (!examples.has(name)) {
  if (name !== undefined) console.error(`There is no example "${name}".`)
  console.error(`Usage: npm run example -- NAME\nNames: ${[...examples.keys()].toSorted().join(", ")}`)
  process.exit(1)
}

const [file, ...firstArgs] = examples.get(name)
const nodeArgs = ["--conditions=effect-dgen-source", join(root, file), ...firstArgs, ...args]
const { error, status } = spawnSync(process.execPath, nodeArgs, { stdio: "inherit" })
if (error) throw error
process.exit(status ?? 1)
