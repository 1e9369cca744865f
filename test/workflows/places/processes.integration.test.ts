/** Checks with two real workers on PostgreSQL that a crash neither passes the limit nor loses a place. */
import { assert, beforeEach, it } from "@effect/vitest"
import { Array, Effect, Stream } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { spawn } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import * as path from "node:path"
import { temporaryDatabase } from "../../backend/postgres/sharedServer.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { byTier } from "../../support/tier.ts"
import { until } from "../../support/until.ts"
import { engine, Flash, PLACES } from "./worker.ts"

const { url } = temporaryDatabase()
const logFile = path.join(temporaryFolder(), "log")

const SITES = ["north", "south", "west"]
const KILLS = byTier({ quick: 2, full: 8 })
const EXECUTIONS_PER_KILL = 18

const startWorker = Effect.gen(function*() {
  const args = [path.join(import.meta.dirname, "worker.ts"), url, logFile]
  const worker = spawn(process.execPath, args, { stdio: ["pipe", "inherit", "inherit"] })
  const exited = once(worker, "exit")
  const kill = Effect.promise(() => (worker.kill("SIGKILL"), exited))
  yield* Effect.addFinalizer(() => kill)
  return { kill }
})

/** An activity can run again after a crash, so only the first of equal lines counts. */
const readLog = Effect.sync(() => [...new Set(fs.readFileSync(logFile, "utf8").split("\n").slice(0, -1))])

const untilTwoWorkers = until(Admin.processes.list(), ({ items }) => items.length === 2)

beforeEach(() => skipUnless("signals"))

it.live("two workers that are killed in turn keep to the limit, and leave no place behind", () =>
  Effect.gen(function*() {
    fs.writeFileSync(logFile, "")
    const workers = [yield* startWorker, yield* startWorker]
    yield* untilTwoWorkers
    const payloads = Array.makeBy((KILLS + 1) * EXECUTIONS_PER_KILL, (n) => ({ n, site: SITES[n % SITES.length]! }))
    yield* Tenant.transact(Effect.forEach(payloads, (payload) => DgenWorkflow.startTx(Flash, payload)))
    for (let kills = 1; kills <= KILLS; kills++) {
      yield* until(readLog, (log) => log.length >= (2 * kills - 1) * EXECUTIONS_PER_KILL)
      yield* workers.shift()!.kill
      workers.push(yield* startWorker)
    }
    yield* Effect.forEach(payloads, (payload) => Flash.execute(payload))

    const log = yield* readLog
    assert.lengthOf(log, 2 * payloads.length)
    for (const site of SITES) {
      let inProgress = 0
      const lines = log.filter((line) => line.includes(site))
      const counts = lines.map((line) => inProgress += line.startsWith("begin") ? 1 : -1)
      assert.strictEqual(Math.max(...counts), PLACES, log.join("\n"))
    }
    assert.deepStrictEqual((yield* Tenant.transact(Admin.workflows.keys("Flash"))).items, [])
    assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
  }).pipe(Effect.provide(engine(url))))
