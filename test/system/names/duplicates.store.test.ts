/** Tests that two components of one tenant layer cannot silently share a name. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { DgenServer, Jobs, type Tenant } from "effect-dgen"
import { Feed, feedOptions, run } from "../../server/extensions/projections/feed.ts"
import { inTenant, makeTests, otherTenantLayer } from "../../server/support.ts"
import { storeSuite } from "../../support/storeSuite.ts"

class Twin extends DgenServer.Service<Twin>()("Feed", feedOptions) {}

const code = { init: Effect.succeed(0), handlers: { Note: () => DgenServer.noReply(1) } }
const [behaviour, otherBehaviour] = [Feed.behaviour(code), Feed.behaviour(code)]
const [Mail, OtherMail] = [Jobs.make("mail", { data: Schema.Int }), Jobs.make("mail", { data: Schema.Int })]
const nothing = () => Effect.void
const daily = (data: number, cron = "0 3 * * *") => Mail.layerCron("daily", { cron, data })
const Report = Jobs.make("report", { data: Schema.Struct({ region: Schema.String }) })
const report = (region: string) => Report.layerCron("daily", { cron: "0 3 * * *", data: { region } })

type Component = Layer.Layer<never, { readonly message: string }, Tenant.Tenant>

const CLASHES: ReadonlyArray<readonly [kind: string, first: Component, second: Component, text: string]> = [
  ["projections", Feed.layerProjection("p", nothing), Feed.layerProjectionTx("p", nothing), "another projection"],
  ["definitions", Feed.layerHost(behaviour), Twin.layerInline(Twin.behaviour(code)), "another definition"],
  ["hosts", Feed.layerHost(behaviour), Feed.layerHost(behaviour), "only one host"],
  ["behaviours", Feed.layerHost(behaviour), Feed.layerInline(otherBehaviour), "the same behaviour"],
  ["job types", Mail.layerWorker(nothing), OtherMail.layerBatchWorker(nothing), "another Jobs.make"],
  ["schedules with other data", daily(1), daily(2), "another schedule"],
  ["schedules whose data has the same hash", report("8t"), report("fj"), "another schedule"],
  ["schedules with other times", daily(1), daily(1, "0 4 * * *"), "another schedule"]
]

storeSuite((name, backend) => {
  const test = makeTests(backend, "duplicate names")

  describe(`${name}: duplicate names`, () => {
    for (const [kind, first, second, text] of CLASHES) {
      test(
        `of two ${kind} with one name, the second fails while the first runs in the same tenant layer`,
        Effect.gen(function*() {
          const stop = yield* run(Layer.fresh(first))
          assert.include((yield* Effect.flip(run(Layer.fresh(second)))).message, text)
          yield* inTenant(yield* otherTenantLayer)(run(Layer.fresh(second)))
          yield* Effect.andThen(stop, run(Layer.fresh(second)))
        })
      )
    }

    test(
      "workers of one job type, equal schedules, and a host and its guests can share a name",
      Effect.gen(function*() {
        const shared: ReadonlyArray<Component> = [
          Mail.layerWorker(nothing),
          daily(1),
          Feed.layerInline(behaviour)
        ]
        const built = yield* Effect.exit(
          Effect.forEach(
            [Feed.layerHost(behaviour), ...shared, ...shared, report("west"), report("west")],
            (layer) => run(Layer.fresh(layer as Component))
          )
        )
        assert.strictEqual(built._tag, "Success")
      })
    )
  })
})
