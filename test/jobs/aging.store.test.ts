/** Tests aging, which raises the priority of a job while it waits. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { until } from "../support/until.ts"
import { jobsSuite } from "./suite.ts"
import { acceptNow, Data, data, openLayer } from "./support.ts"

const { transact } = Tenant
const HOUR = 3_600_000

/** Claims `count` jobs and returns their ids in claim order. */
const claimIds = <A>(type: Jobs.JobType<A>, count: number) =>
  Effect.map(
    Effect.replicateEffect(acceptNow(type), count),
    (jobs) => jobs.map((job) => job?.id)
  )

jobsSuite("aging", ({ live, timed }) => {
  const types = (name: string) => ({
    plain: Jobs.make(name, { data: Data }),
    aged: Jobs.make(name, { data: Data, aging: "1 hour" })
  })
  /** Each entry has an id, a due time in hours since the epoch, and a priority. */
  const jobs = [["low", 0, -2], ["middle", 1, 0], ["high", 4, 1], ["higher", 4, 2], ["late", 7, 0]] as const

  for (const order of ["aged", "plain"] as const) {
    timed(
      `due jobs are claimed by priority${
        order === "aged" ? ", which grows with aging while they wait" : " alone when aging is off"
      }`,
      10 * HOUR,
      Effect.gen(function*() {
        const type = types(order)[order]
        yield* transact(
          Effect.forEach(
            jobs,
            ([id, hours, priority]) => type.add(id, data(0), { scheduledAt: hours * HOUR, priority })
          )
        )
        yield* transact(type.add("later", data(0), { scheduledAt: 11 * HOUR, priority: 100 }))
        assert.deepStrictEqual(
          yield* claimIds(type, 6),
          order === "aged"
            // Ordered by due time minus one hour per priority level: 1, 2, 2, 3, 7.
            ? ["middle", "higher", "low", "high", "late", undefined]
            : ["higher", "high", "middle", "late", "low", undefined]
        )
      })
    )
  }

  live.slow(
    "with aging, a low-priority job runs despite an endless stream of higher-priority jobs",
    Effect.gen(function*() {
      const Busy = Jobs.make("busy", { data: Data, aging: "10 millis" })
      let n = 0
      const next = Effect.suspend(() => Busy.add(n++, data(0), { priority: 5 }))
      yield* transact(Effect.replicateEffect(next, 50))
      yield* transact(Busy.add("low", data(0), { priority: 0 }))
      // Each finished job adds another one.
      yield* openLayer(Busy.layerWorker((job) => Effect.asVoid(transact(Effect.andThen(Busy.finish(job), next)))))
      yield* until(transact(Busy.getState("low")), (state) => state === "finished")
    })
  )

  live(
    "Jobs.make throws on an invalid aging option",
    Effect.sync(() => {
      for (const aging of [0, -1, "soon", Number.NaN] as ReadonlyArray<any>) {
        assert.throws(() => Jobs.make("wrong", { data: Data, aging }), TypeError, ": aging must be")
      }
    })
  )
})
