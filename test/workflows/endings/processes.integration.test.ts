/**
 * Checks with real processes that an interrupted fiber goes on only when its child or its activity has ended, also if the
 * worker is killed during that wait.
 */
import { assert, beforeEach, describe, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { DurableDeferred, type Workflow } from "effect/workflow"
import { spawn } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import * as path from "node:path"
import { temporaryDatabase } from "../../backend/postgres/sharedServer.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { byTier, NIGHTLY } from "../../support/tier.ts"
import { until } from "../../support/until.ts"
import * as Pipelines from "./pipelines.ts"

const { url } = temporaryDatabase()
const root = temporaryFolder()

const CHILDREN = byTier({ quick: 50, full: 5_000 })

/** A test that kills its worker has short leases, so that the next worker soon takes over. */
const SHORT_LEASE_MILLIS = byTier({ quick: 2_000, full: 10_000 })
const LONG_LEASE_MILLIS = 60_000

const VARIANTS = [
  { backend: "SQLite", isKilled: false, options: {} },
  { backend: "PostgreSQL", isKilled: true, options: {} },
  { backend: "SQLite", isKilled: true, options: NIGHTLY },
  { backend: "PostgreSQL", isKilled: false, options: NIGHTLY }
] as const

/** Opens a new tenant, and starts its worker. */
const open = Effect.fnUntraced(function*(backend: "SQLite" | "PostgreSQL", leaseMillis: number) {
  const folder = fs.mkdtempSync(path.join(root, "tenant-"))
  const store = backend === "SQLite" ? path.join(folder, "store.db") : url
  const logFile = path.join(folder, "log")
  const clearLog = Effect.sync(() => fs.writeFileSync(logFile, ""))
  yield* clearLog
  const services = yield* Layer.build(Pipelines.engine(store, folder))
  const startWorker = Effect.gen(function*() {
    const args = [path.join(import.meta.dirname, "pipelines.ts"), store, folder, String(leaseMillis)]
    const worker = spawn(process.execPath, args, { stdio: ["pipe", "inherit", "inherit"] })
    const exited = once(worker, "exit")
    const kill = Effect.promise(() => (worker.kill("SIGKILL"), exited))
    yield* Effect.addFinalizer(() => kill)
    return kill
  })
  const kill = yield* startWorker
  // An activity can run again after a crash, so only the first of equal lines counts.
  const readLog = Effect.sync(() => [...new Set(fs.readFileSync(logFile, "utf8").split("\n").slice(0, -1))])
  return {
    services,
    kill,
    restart: startWorker,
    clearLog,
    readLog,
    untilLogged: (...lines: ReadonlyArray<string>) => until(readLog, (log) => lines.some((line) => log.includes(line))),
    finishTool: Effect.sync(() => fs.writeFileSync(path.join(folder, "finish"), ""))
  }
})

type World = Effect.Success<ReturnType<typeof open>>

const detailOf = ({ _tag }: Workflow.Any, id: string) => Tenant.transact(Admin.workflows.get(_tag, id, { limit: 1 }))

const endOf = (workflow: Workflow.Any, id: string) =>
  until(detailOf(workflow, id), ({ status }) => status !== "running" && status !== "suspended").pipe(
    Effect.map(({ status }) => status)
  )

/** Waits until all children have a status. The deadline begins again at each progress, because a slow machine needs minutes. */
const untilAll = Effect.fnUntraced(function*({ _tag }: Workflow.Any, status: "running" | "suspended" | "interrupted") {
  const read = Effect.map(
    Tenant.transact(Admin.workflows.types({ workflow: _tag })),
    ({ items }) => items[0]?.counts[status] ?? 0
  )
  for (let count = 0; count < CHILDREN;) {
    count = yield* Effect.delay(until(read, (next) => next > count), "100 millis")
  }
})

const raiseAlarm = (workflow: Workflow.Any, executionId: string) =>
  DurableDeferred.succeed(Pipelines.Alarm, {
    token: DurableDeferred.tokenFromExecutionId(Pipelines.Alarm, { workflow, executionId }),
    value: undefined
  })

/** Starts an execution whose timeout cancels the tool. If the machine is too slow to start the tool in time, it tries a longer one. */
const timeOutTool = Effect.fnUntraced(
  function*(world: World, workflow: typeof Pipelines.TimedChild | typeof Pipelines.TimedActivity) {
    for (let size = 1_000;; size *= 2) {
      const id = yield* workflow.execute({ id: String(size), size }, { discard: true })
      if ((yield* world.untilLogged("tool is cancelled", "fall back")).includes("tool runs")) return id
      yield* Effect.andThen(endOf(workflow, id), world.clearLog)
    }
  }
)

const CANCELLED = ["tool runs", "tool is cancelled", "tool has exited"]

beforeEach(() => skipUnless("signals"))

for (const { backend, isKilled, options } of VARIANTS) {
  type Services = Layer.Success<ReturnType<typeof Pipelines.engine>> | Effect.Services<World["restart"]>
  const test = (title: string, body: (world: World) => Effect.Effect<void, unknown, Services>) =>
    it.live(`on ${backend}, ${title}${isKilled ? ", although the worker is killed during that wait" : ""}`, () =>
      Effect.flatMap(
        open(backend, isKilled ? SHORT_LEASE_MILLIS : LONG_LEASE_MILLIS),
        (world) => Effect.provideContext(Effect.orDie(body(world)), world.services)
      ))

  const endTool = ({ finishTool, kill, restart, untilLogged }: World) =>
    isKilled ? Effect.all([kill, untilLogged("tool has exited"), finishTool, restart]) : finishTool

  describe.concurrent("a process that takes time to end", options, () => {
    test(
      "the fallback of a timeout waits for the child's process and compensation",
      Effect.fnUntraced(function*(world) {
        const id = yield* timeOutTool(world, Pipelines.TimedChild)
        yield* endTool(world)
        assert.strictEqual(yield* endOf(Pipelines.TimedChild, id), "succeeded")
        assert.deepStrictEqual(yield* world.readLog, ["prepare", ...CANCELLED, "undo prepare", "fall back"])
      })
    )

    test(
      "the fallback of a timeout waits for the activity's process",
      Effect.fnUntraced(function*(world) {
        const id = yield* timeOutTool(world, Pipelines.TimedActivity)
        yield* endTool(world)
        assert.strictEqual(yield* endOf(Pipelines.TimedActivity, id), "succeeded")
        assert.deepStrictEqual(yield* world.readLog, [...CANCELLED, "fall back"])
      })
    )

    test(
      "a parent with a failed branch keeps its mutex until its child has ended",
      Effect.fnUntraced(function*(world) {
        const { Deploy, Hotfix, Release } = Pipelines
        const id = yield* Release.execute({ id: "a", size: 0 }, { discard: true })
        yield* world.untilLogged("tool runs")
        yield* Hotfix.execute({ id: "b", size: 0 }, { discard: true })
        yield* raiseAlarm(Release, id)
        yield* until(detailOf(Deploy, "a"), ({ isInterrupting }) => isInterrupting)
        yield* endTool(world)
        const ends = yield* Effect.all([endOf(Release, id), endOf(Deploy, "a"), endOf(Hotfix, "b")])
        assert.deepStrictEqual(ends, ["failed", "interrupted", "succeeded"])
        assert.deepStrictEqual(yield* world.readLog, [
          "prepare",
          "tool runs",
          "tool has exited",
          "undo prepare",
          "hotfix"
        ])
      })
    )

    test(
      "InterruptGrace cancels a child's process, and the compensations wait for it",
      Effect.fnUntraced(function*(world) {
        const { Pipeline } = Pipelines
        const id = yield* Pipeline.execute({ id: "a", size: 0 }, { discard: true })
        yield* world.untilLogged("tool runs")
        yield* Pipeline.interrupt(id)
        yield* world.untilLogged("tool is cancelled")
        yield* endTool(world)
        assert.strictEqual(yield* endOf(Pipeline, id), "interrupted")
        assert.deepStrictEqual(yield* world.readLog, [
          "announce",
          "prepare",
          ...CANCELLED,
          "undo prepare",
          "undo announce"
        ])
      })
    )
  })

  // At their full size, these tests would take the processor from each other.
  describe("many children", { ...options, concurrent: byTier({ quick: true, full: false }) }, () => {
    test(
      `a failed parent waits for the compensations of ${CHILDREN} children`,
      Effect.fnUntraced(function*(world) {
        const { Host, Rollout } = Pipelines
        const id = yield* Rollout.execute({ id: "a", size: CHILDREN }, { discard: true })
        yield* untilAll(Host, "suspended")
        yield* raiseAlarm(Rollout, id)
        if (isKilled) {
          yield* until(world.readLog, (log) => log.some((line) => line.startsWith("undo drain")))
          yield* Effect.andThen(world.kill, world.restart)
        }
        yield* untilAll(Host, "interrupted")
        assert.strictEqual(yield* endOf(Rollout, id), "failed")
        const log = yield* world.readLog
        assert.strictEqual(log.filter((line) => line.startsWith("undo drain")).length, CHILDREN)
        assert.strictEqual(log.at(-1), "undo announce")
      })
    )

    if (isKilled) return
    test(
      `a failed parent ends ${CHILDREN} children that have no worker`,
      Effect.fnUntraced(function*(world) {
        const { UnservedHost, UnservedRollout } = Pipelines
        const id = yield* UnservedRollout.execute({ id: "a", size: CHILDREN }, { discard: true })
        yield* untilAll(UnservedHost, "running")
        yield* raiseAlarm(UnservedRollout, id)
        yield* untilAll(UnservedHost, "interrupted")
        assert.strictEqual(yield* endOf(UnservedRollout, id), "failed")
        assert.deepStrictEqual(yield* world.readLog, ["announce", "undo announce"])
      })
    )
  })
}
