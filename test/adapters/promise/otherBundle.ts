/** What one route of a framework imports. `bundles.integration.test.ts` bundles it, with its own copies of the library and of Effect. */
import * as DgenServer from "effect-dgen/DgenServer"
import * as Jobs from "effect-dgen/Jobs"
import * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"

export { DgenPromise } from "effect-dgen/promise"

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
