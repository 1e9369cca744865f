/** Tests that the deployment check finds a release whose fields would be refused as renamed, before any data has them. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { Deployment, DgenServer, Tenant } from "effect-dgen"
import { inTenant, makeTests, otherTenantLayer, until } from "../../server/support.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { COUPON, makeShop, withCoupon } from "../../system/newFields/shop.ts"
import { summarize } from "./stored.ts"

const TEXT = Schema.optionalKey(Schema.String)
const KEPT = Schema.optionalKey(Schema.Unknown)

const struct = (...names: ReadonlyArray<string>) => Schema.Struct(Object.fromEntries(names.map((name) => [name, TEXT])))

const defineAccount = (state: Schema.Top | DgenServer.StateVersions<any>, hosted: boolean, payload = struct()) => {
  const Account = DgenServer.Service<"Account">()("Account", {
    hosted: hosted as true,
    state: state as Schema.Codec<object>,
    messages: { Note: DgenServer.cast({ payload }) }
  })
  const behaviour = Account.behaviour({
    init: Effect.succeed({}),
    handlers: { Note: (_, old) => DgenServer.noReply(old) }
  })
  return { Account, behaviour }
}

const host = (state: Parameters<typeof defineAccount>[0], payload?: ReturnType<typeof struct>) => {
  const { Account, behaviour } = defineAccount(state, true, payload)
  return Account.layerHost(behaviour)
}

const started = (state: Schema.Top, reset = false): Layer.Layer<never, unknown, Tenant.Tenant> => {
  const { Account, behaviour } = defineAccount(state, false)
  // The type is that of a hosted definition, which has no `layer`.
  return (Account as any).layer(behaviour, { reset })
}

/** Runs each release for a moment, in a process of its own. */
const deploy = (...releases: ReadonlyArray<Layer.Layer<never, unknown, Tenant.Tenant>>) =>
  Effect.forEach(
    releases,
    (layer) =>
      Effect.scoped(
        Effect.flatMap(
          otherTenantLayer,
          (tenant) => inTenant(tenant)(Effect.provide(Effect.sleep("1 second"), Layer.fresh(layer)))
        )
      )
  )

/** Returns the dropped fields of each finding. */
const check = <A, E, R>(layer: Layer.Layer<A, E, R>) =>
  Effect.map(Deployment.check(layer), ({ findings }) => findings.map(({ examples, kind }) => `${kind} ${examples}`))

storeSuite((name, backend) =>
  describe(`${name}: replaced fields`, () => {
    const test = makeTests(backend, "replaced fields")

    test(
      "the check names each message, job type, durable action and workflow that replaces a field, although nothing is stored",
      Effect.gen(function*() {
        yield* deploy(makeShop([], COUPON).receivers)
        const { findings } = yield* Deployment.check(makeShop([], { locale: TEXT }).receivers)
        const subjects = findings.map(({ cause, name }) => `${name}: ${/^a struct in (.*) has/.exec(cause)![1]}`)
        assert.sameMembers(subjects, [
          ...["Pay", "Quote", "Charged", "Bill"].map((tag) => `Order: the payload of "${tag}"`),
          `Order: the data of the durable action "Charge"`,
          "charges: the data of this job type",
          "Checkout: the data of this workflow"
        ])
        for (const finding of findings) {
          assert.deepInclude(finding, { kind: "replacedField", count: 1, examples: ["coupon"] })
          assert.include(finding.cause, `"locale" in place of "coupon"`)
          assert.include(finding.cause, "`coupon: Schema.optionalKey(Schema.Unknown)`")
        }
      })
    )

    test(
      "with the line that the check prints, the check is clean, and the work of an old sender runs",
      Effect.gen(function*() {
        const runs: Array<string> = []
        const [old, next] = [makeShop(runs, COUPON), makeShop(runs, { coupon: KEPT, locale: TEXT })]
        yield* deploy(old.receivers)
        assert.isEmpty(yield* check(next.receivers))
        yield* Layer.build(Layer.fresh(next.receivers))
        yield* (yield* old.Order.client({ tuid: [1] })).cast("Pay", withCoupon("a"))
        yield* Tenant.transact(old.Charges.add(1, withCoupon("a")))
        yield* until(Effect.succeed(runs), () => runs.length === 2)
        assert.sameMembers(runs, ["cast HALF", "job HALF"])
      })
    )

    test(
      "a finding about stored data does not hide a replaced field, because an operator may overrule it in a rollback",
      Effect.gen(function*() {
        const old = makeShop([], COUPON)
        yield* deploy(old.worker)
        yield* Tenant.transact(old.Charges.add(1, withCoupon("a")))
        const { findings } = yield* Deployment.check(makeShop([], { locale: TEXT }).worker)
        assert.deepStrictEqual(summarize(findings), ["1 ignoredField charges", "1 replacedField charges"])
      })
    )

    test(
      "the check names all dropped fields of a state and of a payload, and a struct that occurs twice only once",
      Effect.gen(function*() {
        const around = (part: Schema.Top) => Schema.Struct({ home: part, others: Schema.Array(part) })
        yield* deploy(host(around(struct("fax", "telex")), struct("utm")))
        assert.deepStrictEqual(yield* check(host(around(struct("mobile")), struct("locale"))), [
          "replacedField utm",
          "replacedField fax,telex"
        ])
      })
    )

    test(
      "the check passes a release that only adds, only drops, or follows the advice",
      Effect.gen(function*() {
        yield* deploy(host(struct("name", "fax")))
        const states = [
          struct("name", "fax"),
          struct("name", "fax", "mobile"),
          struct("name"),
          Schema.Struct({ name: TEXT, fax: KEPT, mobile: TEXT }),
          Schema.Struct({ name: TEXT, telefax: TEXT }).pipe(Schema.encodeKeys({ telefax: "fax" })),
          DgenServer.versions(struct("name", "fax")).to(struct("name", "mobile"), () => ({}))
        ]
        for (const state of states) assert.isEmpty(yield* check(host(state)))
      })
    )

    test(
      "the check compares with the release that has started last",
      Effect.gen(function*() {
        const [fax, plain, mobile] = [host(struct("fax")), host(struct()), host(struct("mobile"))]
        yield* deploy(fax, plain)
        assert.isEmpty(yield* check(mobile))
        yield* deploy(fax)
        assert.deepStrictEqual(yield* check(mobile), ["replacedField fax"])
      })
    )

    test(
      "a rollback passes only if the tenant has run that code",
      Effect.gen(function*() {
        yield* deploy(host(struct("fax")), host(struct()), host(struct("mobile")))
        assert.isEmpty(yield* check(host(struct("fax"))))
        assert.deepStrictEqual(yield* check(host(struct("telex"))), ["replacedField mobile"])
      })
    )

    test(
      "a replacement that was rolled back is reported again, because it would be refused again",
      Effect.gen(function*() {
        const [fax, mobile] = [host(struct("fax")), host(struct("mobile"))]
        yield* deploy(fax, mobile)
        assert.isEmpty(yield* check(mobile))
        yield* deploy(fax)
        assert.deepStrictEqual(yield* check(mobile), ["replacedField fax"])
        assert.isEmpty(yield* check(host(struct())))
      })
    )

    test(
      "the state of a started server is checked, unless the server is reset",
      Effect.gen(function*() {
        yield* deploy(started(struct("fax")))
        assert.deepStrictEqual(yield* check(started(struct("mobile"))), ["replacedField fax"])
        assert.isEmpty(yield* check(started(struct("mobile"), true)))
      })
    )
  })
)
