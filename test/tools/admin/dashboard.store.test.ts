/** Tests the dashboard's queries and mutations over HTTP against a store. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { storeSuite } from "../../support/storeSuite.ts"
import {
  Cart,
  cast,
  Letters,
  paymentGateway,
  seedJobs,
  seedStuckCarts,
  serveAndSignIn,
  test,
  tuidParam,
  until
} from "../dashboard/support.ts"

const rowOf = (n: number) =>
  Effect.map(Tenant.transact(Admin.servers.list({ prefix: ["cart", n] })), ({ items }) => items[0])

storeSuite((store, backend) => {
  describe(`${store}: dashboard`, () => {
    test(
      "the dashboard pages through servers, jobs and schedules, and applies each admin operation",
      Effect.gen(function*() {
        yield* seedStuckCarts()
        yield* seedJobs()
        // The schedule must not add a job of its own during the test.
        yield* Layer.build(Letters.layerCron("daily", { cron: "0 3 29 2 *", data: () => ({ text: "daily" }) }))
        yield* until(rowOf(1), (row) => row?.deadLetters === 1)
        yield* until(rowOf(2), (row) => row?.lock !== undefined && row.queueLength === 2)
        for (let n = 0; n < 40; n++) yield* cast("Add", `more ${n}`, ["cart", 2])
        const { query, mutate } = yield* serveAndSignIn()
        const changed = (body: object) =>
          Effect.map(mutate(body), ({ json, status }) => assert.strictEqual(status, 200, JSON.stringify([body, json])))

        const overview = (yield* query("overview")).json
        assert.deepInclude(overview.definitions[0], { name: "Cart", hosted: true, dead: 1, locked: 1 })
        const { items: problems } = (yield* query("problems")).json
        assert.deepStrictEqual(
          problems.map(({ _tag, subject }: any) => [_tag, (subject.tuid ?? subject.type).text]),
          [
            ["deadLetters", "[\"cart\",1]"],
            ["deadJobs", "\"letters\""]
          ]
        )
        assert.deepInclude(overview.jobs[0].counts, { pending: 1, finished: 1, dead: 1 })
        const { items: rows } = (yield* query("servers?prefix=%5B%22cart%22")).json
        assert.deepStrictEqual(rows.map((row: any) => [row.tuid.text, row.queueLength, row.deadLetters]), [
          ["[\"cart\",1]", 0, 1],
          ["[\"cart\",2]", 42, 0]
        ])
        const seen: Array<string> = []
        let next: string | undefined = ""
        do {
          const page: any = (yield* query(
            `server?definition=Cart&tuid=${tuidParam("cart", 2)}&queue=${encodeURIComponent(next ?? "")}`
          )).json
          seen.push(...page.queue.items.map(({ payload }: any) => payload.value.note))
          next = page.queue.cursor
        } while (next !== undefined)
        assert.deepStrictEqual(seen, ["first", ...Array.from({ length: 40 }, (_, n) => `more ${n}`)])
        const wrong = yield* query(`server?definition=Cart&tuid=${tuidParam("cart", 2)}&queue=none`)
        assert.strictEqual(wrong.status, 400)
        const { dead } = (yield* query(`server?definition=Cart&tuid=${tuidParam("cart", 1)}`)).json
        assert.include(dead.items[0].cause, "the gateway refused first")

        paymentGateway.isUp = true
        yield* changed({
          operation: "deadLetters.requeue",
          definition: "Cart",
          tuid: "[\"cart\",1]",
          id: dead.items[0].id
        })
        yield* until(
          Effect.flatMap(Cart.client({ tuid: ["cart", 1] }), (cart) => cart.state),
          (state) => state?.notes.join() === "first"
        )
        yield* changed({
          operation: "servers.cast",
          definition: "Cart",
          tuid: "[\"cart\",1]",
          tag: "Add",
          payload: { note: "manual" }
        })
        yield* until(
          Effect.flatMap(Cart.client({ tuid: ["cart", 1] }), (cart) => cart.state),
          (state) => state?.notes.join() === "first,manual"
        )
        yield* changed({ operation: "servers.unlock", definition: "Cart", tuid: "[\"cart\",2]" })
        yield* changed({ operation: "servers.kill", definition: "Cart", tuid: "[\"cart\",2]" })
        assert.strictEqual((yield* query(`server?definition=Cart&tuid=${tuidParam("cart", 2)}`)).status, 404)

        const jobs = (yield* query(`jobs.list?type=${encodeURIComponent("\"letters\"")}&state=dead`)).json
        assert.deepStrictEqual(jobs.items.map((job: any) => [job.id.text, job.state]), [["\"dies\"", "dead"]])
        yield* changed({ operation: "jobs.pause", type: "\"letters\"" })
        assert.isTrue(yield* Tenant.transact(Letters.isPaused))
        yield* changed({ operation: "jobs.requeue", type: "\"letters\"", id: "\"dies\"" })
        yield* changed({ operation: "jobs.removeAll", type: "\"letters\"", state: "finished" })
        assert.deepInclude(yield* Tenant.transact(Letters.counts), { pending: 2, finished: 0, dead: 0 })
        yield* changed({ operation: "jobs.resume", type: "\"letters\"" })
        for (const operation of ["schedules.pause", "schedules.resume", "schedules.reset", "schedules.run"]) {
          yield* changed({ operation, type: "\"letters\"", name: "daily" })
        }
        const { items: schedules } = (yield* query("schedules.list")).json
        assert.deepInclude(schedules[0], {
          type: { text: "\"letters\"", json: "letters" },
          name: "daily",
          isPaused: false
        })
        // The process that runs the schedule adds the requested job asynchronously.
        const counts = yield* until(Tenant.transact(Letters.counts), ({ pending }) => pending > 2)
        assert.strictEqual(counts.pending, 3)
      }),
      backend
    )

    test(
      "the dashboard rejects a remove request with a missing or misspelt id instead of removing everything",
      Effect.gen(function*() {
        yield* seedStuckCarts()
        yield* seedJobs()
        yield* until(rowOf(1), (row) => row?.deadLetters === 1)
        const { mutate } = yield* serveAndSignIn()
        const removeLetters = { operation: "deadLetters.remove", definition: "Cart", tuid: "[\"cart\",1]" }
        const remove = { operation: "jobs.remove", type: "\"letters\"" }
        const before = yield* Tenant.transact(Letters.counts)
        const bodies = [
          removeLetters,
          { ...removeLetters, ids: ["00"] },
          { ...removeLetters, id: "00", all: true },
          { ...removeLetters, operation: "servers.kill", id: "00" },
          remove,
          { ...remove, status: "dead" },
          { ...remove, state: "dead", jobId: "\"other\"" },
          { ...remove, state: "finished", id: "\"dies\"" }
        ]
        for (const body of bodies) assert.strictEqual((yield* mutate(body)).status, 400, JSON.stringify(body))
        assert.deepStrictEqual(yield* Tenant.transact(Letters.counts), before)
        assert.strictEqual((yield* rowOf(1))?.deadLetters, 1)
        assert.strictEqual((yield* mutate({ ...removeLetters, operation: "deadLetters.removeAll" })).status, 200)
        assert.strictEqual((yield* rowOf(1))?.deadLetters ?? 0, 0)
      }),
      backend
    )
  })
})
