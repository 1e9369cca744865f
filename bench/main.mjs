// The entry point of the benchmarks: `npm run bench -- NAME [options]`. Without a name, it lists them.
import { spawnSync } from "node:child_process"
import { join } from "node:path"
import { installIfNeeded } from "../scripts/install.mjs"

const folder = import.meta.dirname
const source = (file, ...flags) => [...flags, "--conditions=effect-dgen-source", join(folder, file)]

/** `node` holds the arguments of Node. A command with `hasCompetitors` needs the libraries in bench/package.json. */
const COMMANDS = {
  realistic: {
    node: source("realistic/main.ts"),
    about: "Handlers that use timers, jobs or callTx; TPC-B beside pgbench"
  },
  fleet: { node: source("fleet/main.ts"), about: "Several processes on one store" },
  overload: { node: source("overload/main.ts"), about: "Spikes and outages, with calls that arrive at a fixed rate" },
  servers: {
    node: source("unpublished/servers/main.ts", "--expose-gc"),
    about: "Servers in one process, beside bare SQLite commits"
  },
  postgres: {
    node: source("unpublished/postgres/main.ts"),
    about: "Calls, jobs and table sizes on PostgreSQL",
    hasCompetitors: true
  },
  foundationdb: { node: source("unpublished/foundationdb.ts"), about: "Calls beside bare FoundationDB transactions" },
  commitLock: { node: source("commitLock/main.ts"), about: "Commit latency of several processes on PostgreSQL" },
  deployCheck: {
    node: source("unpublished/deployCheck.ts", "--expose-gc"),
    about: "A deployment check of many servers"
  },
  events: { node: source("unpublished/events.ts"), about: "Long event logs" },
  indexes: { node: source("unpublished/indexes.ts"), about: "Queries among many servers" },
  live: { node: source("unpublished/live.ts", "--expose-gc"), about: "Subscriptions across two processes" },
  transfers: {
    node: source("unpublished/transfers/main.ts"),
    about: "Transfers with callTx, with and without contention"
  },
  jobs: {
    node: source("unpublished/jobs/main.ts"),
    about: "Jobs beside BullMQ, pg-boss and graphile-worker",
    hasCompetitors: true
  },
  peers: {
    node: source("unpublished/peers/main.ts"),
    about: "Calls and jobs beside Restate and other systems",
    hasCompetitors: true
  },
  workflows: {
    node: source("workflows/main.ts", "--expose-gc"),
    about: "Workflows beside DBOS and Effect's cluster engine",
    hasCompetitors: true
  },
  page: { node: source("support/page.ts"), about: "Renews the tables of the benchmarks page", hasCompetitors: true },
  check: {
    node: [join(folder, "../node_modules/typescript/bin/tsc"), "-p", folder],
    about: "No benchmark: type-checks all of bench/, including the files that use competing libraries",
    hasCompetitors: true
  }
}

const [name, ...args] = process.argv.slice(2)
if (!Object.hasOwn(COMMANDS, name)) {
  const isHelp = name === undefined || name === "--help"
  if (!isHelp) console.error(`There is no benchmark "${name}".\n`)
  console.log("npm run bench -- NAME [options]    The comment at the top of a benchmark's file lists its options.\n")
  for (const [name, { about }] of Object.entries(COMMANDS)) console.log(`  ${name.padEnd(14)}${about}`)
  process.exit(isHelp ? 0 : 2)
}

const { hasCompetitors, node } = COMMANDS[name]
if (hasCompetitors) installIfNeeded(folder)
process.exit(spawnSync(process.execPath, [...node, ...args], { stdio: "inherit" }).status ?? 1)
