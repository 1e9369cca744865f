/** What one route of a framework imports. `bundles.integration.test.ts` bundles it, with its own copies of the library and of Effect. */
import * as DgenServer from "effect-dgen/DgenServer"
import * as Jobs from "effect-dgen/Jobs"
import * as Effect from "effect/Effect"
import * as Redacted from "effect/Redacted"
import * as Schema from "effect/Schema"
import * as Workflow from "effect/workflow/Workflow"

export * as PostgresBackend from "effect-dgen/PostgresBackend"
export { DgenPromise } from "effect-dgen/promise"
export * as SqliteBackend from "effect-dgen/SqliteBackend"
export * as Tenant from "effect-dgen/Tenant"
export * as Tuple from "effect-dgen/Tuple"
export * as Layer from "effect/Layer"
export * as Redacted from "effect/Redacted"

class SoldOut extends Schema.TaggedError<SoldOut>()("SoldOut", {}, { httpApiStatus: 410 }) {}

export class Stock extends DgenServer.Service<Stock>()("Stock", {
  hosted: true,
  state: Schema.Int,
  messages: { Take: DgenServer.call({ success: Schema.Int, error: SoldOut }) }
}) {}

export const StockHost = Stock.layerHost(Stock.behaviour({
  init: Effect.succeed(1),
  handlers: { Take: (_, left) => left === 0 ? Effect.fail(new SoldOut()) : DgenServer.reply(left - 1, left - 1) }
}))

export const Emails = Jobs.make("emails", { data: Schema.String })

class Shelf extends DgenServer.Service<Shelf>()("Shelf", {
  hosted: true,
  state: Schema.Int,
  messages: { Dust: DgenServer.cast() }
}) {}

export const ShelfHost = Shelf.layerHost(
  Shelf.behaviour({ init: Effect.succeed(0), handlers: { Dust: (_, count) => DgenServer.noReply(count) } })
)

const Secret = Schema.Redacted(Schema.String)

export class Entry extends Schema.Class<Entry>("Entry")({ secret: Secret }) {}

export class Vault extends DgenServer.Service<Vault>()("Vault", {
  hosted: true,
  state: Schema.Int,
  events: Schema.Int,
  messages: {
    Echo: DgenServer.call({ payload: Entry, success: Entry }),
    Add: DgenServer.call({ payload: Schema.Json, success: Schema.Int, transactional: true })
  }
}) {}

export const vault = Vault.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Echo: (entry, count) =>
      DgenServer.reply(
        new Entry({ secret: Redacted.make(`${Redacted.value(entry.secret)} ${entry instanceof Entry}`) }),
        count
      ),
    Add: (_, count) => Effect.as(Vault.emitSelfTx(count + 1), DgenServer.reply(count + 1, count + 1))
  }
})

export const Unlock = Workflow.make("Unlock", {
  payload: { secret: Secret },
  success: Secret,
  idempotencyKey: () => "only"
})
