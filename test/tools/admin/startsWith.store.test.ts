/** Tests the filter for the start of a string, in the lists of jobs and servers and in the bulk operations of jobs. */
import { assert } from "@effect/vitest"
import { Effect, Schema, Stream } from "effect"
import { Admin, DgenServer, Jobs, Tenant, type Tuple } from "effect-dgen"
import { jobsSuite } from "../../jobs/suite.ts"

const { transact } = Tenant

const Mails = Jobs.make("mails", { data: Schema.Null })

class Inbox extends DgenServer.Service<Inbox>()("Inbox", {
  hosted: true,
  state: Schema.Null,
  messages: { Note: DgenServer.cast() }
}) {}

/** In the order of the store. */
const MATCHES = ["acme", "acme\0", "acme-1", "acme2", "acme😀"]
const OTHERS = ["acm", "acmf", "Acme", 7]

jobsSuite("the start of a string", ({ live }) => {
  live(
    "selects the jobs whose id, or whose element after the prefix, starts with it",
    Effect.gen(function*() {
      const ids: Array<Tuple.Element> = [...MATCHES, ...OTHERS].flatMap((id) => [id, ["eu", id, 1], [id]])
      yield* transact(Mails.addAll(ids.map((id) => ({ id, data: null }))))
      const list = (options: Parameters<typeof Admin.jobs.list>[1]) =>
        Stream.runCollect(Stream.map(Admin.jobs.listAll("mails", { ...options, limit: 2 }), ({ id }) => id.json))
      assert.deepStrictEqual(yield* list({ startsWith: "acme" }), MATCHES)
      assert.deepStrictEqual(yield* list({ startsWith: "acme\0", state: "pending" }), ["acme\0"])
      assert.deepStrictEqual(yield* list({ prefix: ["eu"], startsWith: "acme" }), MATCHES.map((id) => ["eu", id, 1]))

      for (const startsWith of ["", undefined, 7, "acme\ud83d"] as Array<never>) {
        assert.deepInclude(yield* Effect.flip(Mails.removeAll({ startsWith })), { option: "startsWith" })
        assert.deepInclude(yield* Effect.flip(Admin.jobs.removeAll("mails", { startsWith })), { option: "startsWith" })
      }
      yield* transact(Mails.add("dependent", null, { dependsOn: { job: Mails, id: "acme-1" }, onParentFailure: "run" }))
      assert.strictEqual(yield* Mails.removeAll({ startsWith: "acme-" }), 1)
      assert.strictEqual(yield* Admin.jobs.removeAll("mails", { startsWith: "acme" }), MATCHES.length - 1)
      assert.strictEqual((yield* transact(Mails.counts)).pending, ids.length - MATCHES.length + 1)
    })
  )

  live(
    "selects the servers whose first element, or whose element after the prefix, starts with it, but cannot purge them",
    Effect.gen(function*() {
      const tuids = [...MATCHES, ...OTHERS].flatMap((id) => [[id], ["eu", id]])
      yield* transact(Effect.forEach(tuids, (tuid) => Inbox.castTx("Note", undefined, { tuid })))
      const list = (options: Parameters<typeof Admin.servers.list>[0]) =>
        Stream.runCollect(Stream.map(Admin.servers.listAll({ ...options, limit: 2 }), ({ tuid }) => tuid.elements))
      assert.deepStrictEqual(yield* list({ startsWith: "acme" }), MATCHES.map((id) => [id]))
      assert.deepStrictEqual(yield* list({ definition: "Inbox", prefix: ["eu"], startsWith: "acme-" }), [[
        "eu",
        "acme-1"
      ]])
      const purge = Admin.servers.purge("Inbox", { prefix: ["eu"], startsWith: "acme" } as never)
      assert.deepInclude(yield* Effect.flip(purge), { option: "startsWith" })
    })
  )
})
