/** A request with an idempotency key adds an item to a cart, replaces the cart's timer and records an event. */
import { type Benchmark, type Contender, EFFECT_DGEN, type Environment } from "../support/benchmark.ts"
import { startProcesses } from "../support/processes.ts"
import { newSqliteUrl } from "../support/sql.ts"
import { CALLERS, CARTS, REPLICAS } from "./cart.ts"
import { startRestate } from "./restateServer.ts"

const start = (file: string, processes: number, settings: object, callers = CALLERS) => (environment: Environment) =>
  startProcesses(environment, import.meta.resolve(file), { ...settings, callers: callers / processes }, processes)

const contenders = (carts: number, callers = CALLERS): Array<Contender> => {
  const replicated = (file: string) => start(file, Math.min(REPLICAS, callers), { carts }, callers)
  return [
    { ...EFFECT_DGEN, start: replicated("./effectDgen.ts") },
    { id: "prepared", title: "SQL, prepared", start: replicated("./sql.ts") },
    { id: "procedure", title: "Stored procedure", start: replicated("./procedure.ts") },
    {
      id: "restate",
      title: "Restate",
      start: async (environment) => {
        const settings = { carts, sockets: await startRestate(environment) }
        return start("./restate.ts", 1, settings, callers)({ ...environment, postmaster: undefined })
      }
    },
    { id: "cluster", title: "Effect Cluster", start: start("./cluster.ts", 1, { carts }, callers) }
  ]
}

const isOursOrFastSql = ({ id }: Contender) => [EFFECT_DGEN.id, "prepared", "procedure"].includes(id)

export const carts: Benchmark = {
  about: "Shopping carts, beside SQL, a stored procedure, Restate and Effect Cluster",
  packages: ["@restatedev/restate-server"],
  cases: [
    { id: "many", title: "10,000 carts", contenders: contenders(CARTS) },
    { id: "hot", title: "One hot cart", contenders: contenders(1) },
    {
      id: "one",
      title: "10,000 carts, one caller",
      contenders: contenders(CARTS, 1).filter(isOursOrFastSql)
    }
  ]
}

const startOnSqlite = (file: string, settings: object = {}) => (environment: Environment) =>
  start(file, 1, { ...settings, carts: CARTS })({
    ...environment,
    url: newSqliteUrl(environment.folder),
    postmaster: undefined
  })

export const sqlite: Benchmark = {
  about: "The carts on SQLite, beside node:sqlite",
  packages: [],
  cases: [{
    id: "many",
    title: "10,000 carts on SQLite",
    contenders: [
      { ...EFFECT_DGEN, start: startOnSqlite("./effectDgen.ts") },
      { id: "sql", title: "node:sqlite", start: startOnSqlite("./sqlite.ts", { isGrouped: false }) },
      { id: "grouped", title: "node:sqlite, group commit", start: startOnSqlite("./sqlite.ts", { isGrouped: true }) }
    ]
  }]
}

export const delayed: Benchmark = {
  about: "The carts beside SQL, always with --slow-sync 1 and --delay 1",
  packages: [],
  fixedOptions: { slowSyncMillis: 1, delayMillis: 1 },
  cases: [{
    id: "many",
    title: "10,000 carts with delays of 1 ms",
    contenders: contenders(CARTS).filter(isOursOrFastSql)
  }]
}
