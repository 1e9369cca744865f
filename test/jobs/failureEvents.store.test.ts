/** Tests how attempts and dead jobs are reported: log lines and metrics. */
// A process has a limited number of metric labels, which earlier files may have used up.
import "../support/resetModules.ts"

import { assert } from "@effect/vitest"
import { Effect, Logger, Metric, Option, Result, Schedule } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { MEASURED_JOB_TYPES } from "../support/storeSuite.ts"
import { until, untilTrue } from "../support/until.ts"
import { jobsSuite } from "./suite.ts"
import { acceptNow, Data, data, openLayer, SHORT_LEASE } from "./support.ts"

const { transact } = Tenant

interface Line {
  readonly level: string
  readonly text: string
}

/** Runs an effect with a logger that collects the log lines. */
const withLog = <A, E, R>(effect: (lines: Array<Line>) => Effect.Effect<A, E, R>) =>
  Effect.suspend(() => {
    const lines: Array<Line> = []
    const logger = Logger.make<unknown, void>(({ logLevel, message }) => {
      lines.push({ level: logLevel, text: (message as ReadonlyArray<unknown>).join(" ") })
    })
    return Effect.provide(effect(lines), Logger.layer([logger]))
  })

const assertLogged = (lines: ReadonlyArray<Line>, level: string, ...parts: ReadonlyArray<string>) =>
  assert.isTrue(
    lines.some((line) => line.level === level && parts.every((part) => line.text.includes(part))),
    `${level}: ${parts.join(", ")} in ${JSON.stringify(lines)}`
  )

const untilErrors = (lines: ReadonlyArray<Line>, count: number) =>
  untilTrue(() => lines.filter(({ level }) => level === "Error").length >= count)

/** Returns the job metrics of a type, by name without the common prefix. */
const readMetrics = (type: string) =>
  Effect.map(Metric.snapshot, (snapshot) =>
    Object.fromEntries(
      snapshot
        .filter(({ attributes }) => (attributes as any)?.type === type)
        .map(({ id, state }) => [id.replace(/^effect_dgen_jobs_|_total$/g, ""), state as any])
    ))

jobsSuite("failure events and metrics", ({ live }) => {
  live(
    "a handler failure is logged as a warning with job, attempt and cause, and the last failure as an error",
    withLog((lines) =>
      Effect.gen(function*() {
        const Failing = Jobs.make("failing", { data: Data, retry: Schedule.spaced("1 milli"), maxAttempts: 2 })
        yield* openLayer(
          Failing.layerWorker((job) =>
            job.attempt === 1 ? Effect.fail("first failure") : Effect.die(new Error("second failure"))
          )
        )
        yield* transact(Failing.add("letter", data(7)))
        yield* untilErrors(lines, 1)
        const dead = (yield* transact(Failing.list({ state: "dead" }))).items[0]!
        assert.deepInclude(dead, { id: "letter", data: Result.succeed(data(7)), attempts: 2 })
        assert.include(dead.error, "second failure")
        assert.isAbove(dead.endedAt!.epochMilliseconds, 0)
        assertLogged(lines, "Warn", "\"failing\"", "\"letter\"", "attempt 1", "first failure")
        assertLogged(lines, "Error", "\"failing\"", "\"letter\"", "attempt 2", "second failure")
        assert.strictEqual(lines.length, 2)
      })
    )
  )

  live(
    "an expired lease and a manual fail are logged",
    withLog((lines) =>
      Effect.gen(function*() {
        const Once = Jobs.make("once", { data: Data, leaseTimeout: SHORT_LEASE, maxAttempts: 1 })
        yield* transact(Once.add("manual", data(1)))
        const manualJob = (yield* acceptNow(Once))!
        assert.strictEqual(manualJob.id, "manual")
        yield* transact(Once.fail(manualJob, new Error("manual failure")))
        yield* transact(Once.add("stalled", data(2)))
        Option.getOrThrow(yield* Once.accept())
        yield* untilErrors(lines, 2)
        assertLogged(lines, "Error", "\"manual\"", "attempt 1", "manual failure")
        assertLogged(lines, "Error", "\"stalled\"", "attempt 1", "the lease expired")
      })
    )
  )

  live(
    "an aborted transaction logs no dead job",
    withLog((lines) =>
      Effect.gen(function*() {
        const Once = Jobs.make("undone", { data: Data, maxAttempts: 1 })
        yield* transact(Once.add("one", data(1)))
        const job = (yield* acceptNow(Once))!
        yield* Effect.exit(transact(Effect.andThen(Once.fail(job, "no"), Effect.fail("undo"))))
        assert.deepStrictEqual(lines, [])
        yield* transact(Once.fail(job, "yes"))
        assertLogged(lines, "Error", "\"one\"", "yes")
      })
    )
  )

  live(
    "an error that cannot be formatted fails only its own attempt",
    withLog((lines) =>
      Effect.gen(function*() {
        const Once = Jobs.make("hostile", { data: Data, maxAttempts: 1 })
        const { proxy, revoke } = Proxy.revocable({}, {})
        revoke()
        yield* openLayer(Once.layerWorker(() => Effect.die(proxy)))
        yield* transact(Once.add("one", data(1)))
        yield* untilErrors(lines, 1)
        assertLogged(lines, "Error", "\"one\"")
      })
    )
  )

  const [name, manualName] = MEASURED_JOB_TYPES

  live(
    "metrics record a job type's outcomes, wait times, run times and pending jobs",
    Effect.gen(function*() {
      const Measured = Jobs.make(name, { data: Data, retry: Schedule.recurs(1) })
      yield* transact(Effect.andThen(
        Effect.forEach(["fails", 1, 2, 3], (id) => Measured.add(id, data(1))),
        Measured.add("later", data(1), { delay: "1 day" })
      ))
      yield* openLayer(Measured.layerWorker((job) => job.id === "fails" ? Effect.fail("no") : Effect.void))
      yield* until(transact(Measured.counts), ({ dead, finished }) => dead === 1 && finished === 3)
      const seen = yield* until(
        readMetrics(name),
        ({ dead, finished, pending }) => dead?.count === 1 && finished?.count >= 3 && pending?.value === 1
      )
      assert.deepStrictEqual(
        [seen.claimed.count, seen.finished.count, seen.failed.count, seen.dead.count],
        [5, 3, 2, 1]
      )
      assert.deepStrictEqual(
        [seen.run_millis.count, seen.waiting_millis.count, seen.oldest_age_millis.value],
        [5, 5, 0]
      )
    })
  )

  live(
    "metrics count a job that is claimed and finished without a worker",
    Effect.gen(function*() {
      const Measured = Jobs.make(manualName, { data: Data })
      yield* transact(Measured.add(1, data(1)))
      yield* transact(Measured.finish((yield* acceptNow(Measured))!))
      const { finished, claimed } = yield* readMetrics(manualName)
      assert.deepStrictEqual([claimed.count, finished.count], [1, 1])
    })
  )
})
