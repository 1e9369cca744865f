/** Fixture: a tenant that contains one object of each kind that an operator can name. No process runs in it. */
import { Effect, Layer, Logger, Schema } from "effect"
import { Admin, Backend, DgenServer, Jobs, Tenant, type Tuple } from "effect-dgen"
import { endOfRawPrefix } from "../../../src/internal/base/encoding/tuple/ranges.ts"
import { processesPrefix } from "../../../src/internal/store/keys/layout.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { until } from "../../server/support.ts"

export class Cart extends DgenServer.Service<Cart>()("Cart", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.cast(), Crash: DgenServer.cast() }
}) {}

class Counter
  extends DgenServer.Service<Counter>()("Counter", { state: Schema.Int, messages: { Add: DgenServer.cast() } })
{}

const Add = (_: void, count: number) => DgenServer.noReply(count + 1)

export const cartHost = Cart.layerHost(
  Cart.behaviour({ init: Effect.succeed(0), handlers: { Add, Crash: () => Effect.die("crash") } }),
  { deadLetterThreshold: 1 }
)

export const jobType = (name: string) => Jobs.make(name, { data: Schema.Null })

/** Populates the tenant at `path`. Returns the id of the dead letter of `Cart ["ada"]`. */
export const populate = (path: ReadonlyArray<string>) =>
  Effect.gen(function*() {
    yield* Layer.build(cartHost)
    yield* Counter.start(Counter.behaviour({ init: Effect.succeed(0), handlers: { Add } }), { tuid: ["page views"] })
    const ada = yield* Cart.client({ tuid: ["ada"] })
    yield* ada.cast("Add")
    yield* ada.castLater("Add", undefined, { delay: "1 hour", id: "reminder" })
    yield* ada.cast("Crash")
    for (const name of ["emails", "llm", "reports"]) yield* Tenant.transact(jobType(name).add("prompt-1", null))
    yield* Layer.build(jobType("llm").layerCron("nightly", { cron: "0 3 29 2 *", data: () => null }))
    yield* until(Tenant.transact(Admin.schedules.list("llm")), ({ items }) => items.length === 1)
    const page = yield* until(
      Tenant.transact(Admin.deadLetters.list("Cart", ["ada"])),
      ({ items }) => items.length > 0
    )
    return page.items[0]!.id
  }).pipe(Effect.scoped, Effect.provide([Layer.fresh(Tenant.layer(path)), Logger.layer([])]))

/** Returns every row in a key range as hexadecimal strings. */
const isAuditRow = (key: Uint8Array) => Buffer.from(key).includes("\x02audit\x00")

/** Leaves out the audit trail, which a failed mutation writes too. */
const rowsIn = ({ begin, end }: Tuple.KeyRange) =>
  Effect.flatMap(Backend.Backend, (backend) =>
    Effect.acquireUseRelease(
      backend.begin,
      (driver) => driver.getRange(begin, end, { limit: 100_000, reverse: false }),
      (driver) => Effect.sync(() => driver.close())
    )).pipe(
      Effect.map((rows) =>
        rows.filter(({ key }) => !isAuditRow(key)).map(({ key, value }) =>
          [key, value].map((bytes) => Buffer.from(bytes).toString("hex"))
        )
      )
    )

/**
 * Returns every row of the current tenant, except the per-process rows (such as commit markers) of open tenant layers.
 */
export const tenantRows = Effect.flatMap(CurrentTenant, ({ prefix }) => {
  const processes = Buffer.from(processesPrefix(prefix)).toString("hex")
  return Effect.map(
    rowsIn({ begin: prefix, end: endOfRawPrefix(prefix) }),
    (rows) => rows.filter(([key]) => !key!.startsWith(processes))
  )
})

/** Returns every row of the store. */
export const allRows = rowsIn({ begin: new Uint8Array(), end: Uint8Array.of(0xff) })
