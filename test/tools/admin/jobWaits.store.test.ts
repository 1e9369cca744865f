/** Tests that a pending job says what it waits for, and that a search which is cut off leads to the other jobs. */
import { assert } from "@effect/vitest"
import { Array, Effect, Schema } from "effect"
import { Admin, Jobs, Tenant } from "effect-dgen"
import { makeWork } from "../../jobs/queues.ts"
import { jobsSuite } from "../../jobs/suite.ts"
import { acceptNow } from "../../jobs/support.ts"

const { transact } = Tenant
const Work = makeWork()

const kindOf = (id: string) => Effect.map(transact(Admin.jobs.get("work", id)), ({ waitsFor }) => waitsFor?.kind)

jobsSuite("what the tools say of a job", ({ live }) => {
  live(
    "a pending job names the first thing that holds it back, and a running job names none",
    Effect.gen(function*() {
      const concurrencyKey = "acme"
      yield* transact(Work.add("first", "", { concurrencyKey }))
      assert.strictEqual(yield* kindOf("first"), "noWorker")
      yield* acceptNow(Work)
      yield* transact(Effect.all([
        Work.add("later", "", { delay: "1 day" }),
        Work.add("dependent", "", { dependsOn: [{ job: Work, id: "first" }] }),
        Work.add("due", "", { concurrencyKey })
      ]))
      const kinds = yield* Effect.forEach(["first", "later", "dependent", "due"], kindOf)
      assert.deepStrictEqual(kinds, [undefined, "delay", "parents", "slot"])

      for (
        const [change, kind] of [
          [Work.setLimits({ maxRunning: 1 }), "typeMaxRunning"],
          [Work.setLimits({ concurrencyKey, maxRunning: 1 }), "maxRunning"],
          [Work.setLimits({ concurrencyKey, pausedUntil: "2100-01-01T00:00:00Z" }), "paused"],
          [Work.pause, "typePaused"],
          [Effect.orDie(Admin.tenants.pause()), "tenantPaused"]
        ] as const
      ) {
        assert.strictEqual(yield* Effect.andThen(transact(change), kindOf("due")), kind)
      }
    })
  )

  live(
    "a search names the list of each type and prefix whose jobs it has cut off, and no list if it shows all",
    Effect.gen(function*() {
      const jobs = Array.makeBy(4, (n) => [{ id: ["acme", n], data: "" }, { id: `zeta-${n}`, data: "" }]).flat()
      yield* transact(Work.addAll(jobs))
      const listsOf = (text: string, limit: number) =>
        Effect.map(
          transact(Admin.search(text, { limit })),
          ({ jobLists }) => jobLists.map(({ prefix, startsWith, type }) => [type.json, prefix?.json ?? startsWith])
        )
      assert.deepStrictEqual(yield* listsOf("acme", 4), [])
      assert.deepStrictEqual(yield* listsOf("acme", 3), [["work", ["acme"]]])
      assert.deepStrictEqual(yield* listsOf("ac", 3), [["work", ["acme"]]], "a list needs the whole element")
      assert.deepStrictEqual(yield* listsOf("zeta", 3), [["work", "zeta"]])

      yield* transact(Jobs.make("x-rays", { data: Schema.String }).add(["acme", 0], ""))
      assert.deepStrictEqual(yield* listsOf("ac", 3), [["work", ["acme"]], ["x-rays", ["acme"]]])
    })
  )
})
