/** The protocol of the test server. The browser test also bundles this file. */
import * as DgenProxy from "effect-dgen/DgenProxy"
import * as Protocol from "effect-dgen/Protocol"
import * as Schema from "effect/Schema"

/** A declared error with a status annotation. `Frozen` has none. */
export class Overdrawn extends Schema.TaggedError<Overdrawn>()(
  "Overdrawn",
  { balance: Schema.Int },
  { httpApiStatus: 402 }
) {}
export class Frozen extends Schema.TaggedError<Frozen>()("Frozen", { since: Schema.DateTimeUtcFromString }) {}

/** An account with a balance and a list of notes. */
export const AccountProtocol = Protocol.make("Account", {
  messages: {
    Put: Protocol.cast({ payload: { note: Schema.String } }),
    Notes: Protocol.call({ success: Schema.Array(Schema.String) }),
    Withdraw: Protocol.call({
      payload: { amount: Schema.Int, at: Schema.optionalKey(Schema.DateTimeUtcFromString) },
      success: Schema.Struct({ balance: Schema.Int, by: Schema.String }),
      error: Schema.Union([Overdrawn, Frozen])
    }),
    Freeze: Protocol.call(),
    Echo: Protocol.call({ payload: Schema.String, success: Schema.String }),
    Crash: Protocol.call(),
    BadReply: Protocol.call({ success: Schema.Int }),
    Stop: Protocol.call(),
    Wait: Protocol.call({ success: Schema.String }),
    Secret: Protocol.call({ success: Schema.String }),
    Wipe: Protocol.cast(),
    Tick: Protocol.info()
  }
})

/** An account is addressed by its name. */
export const accountAddress = { schema: Schema.String, toTuid: (name: string) => ["account", name] }

/** The RPCs that the browser test calls. The group is public, so the page needs no middleware. */
export class PublicAccountRpcs extends DgenProxy.toRpcGroup(AccountProtocol, {
  messages: ["Put", "Notes", "Withdraw"],
  tuid: accountAddress,
  authorization: "public"
}) {}
