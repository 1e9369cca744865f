/** Type tests for annotating an application's own functions with exported types alone. */
import { Effect, type Layer } from "effect"
import { type Dashboard, DgenServer } from "effect-dgen"
import { describe, expect, it } from "tstyche"
import { Counter, download, handlers, type HttpClient, init, mail, type Mailer, Other } from "./counter.ts"

describe("annotations", () => {
  it("a behaviour accepts handlers that are annotated with Handlers or Outcome", () => {
    const Add: DgenServer.Handlers<typeof Counter>["Add"] = ({ by }, { count }) =>
      DgenServer.noReply({ count: count + by }, [Counter.action("Beep")])
    const Value = (): DgenServer.Outcome<typeof Counter, "Value"> => DgenServer.reply(1, { count: 1 })
    const all: DgenServer.Handlers<typeof Counter> = { ...handlers, Add, Value }
    expect(Counter.behaviour({ init, handlers: all })).type.toBe<DgenServer.Behaviour<Counter>>()
    expect(Counter.behaviour({ init, handlers: { ...all, Add, Value } })).type.toBe<DgenServer.Behaviour<Counter>>()
  })

  it("Handlers refuses an impure handler, and Outcome a wrong reply or another server's action", () => {
    const state = { count: 0 }
    expect(() => Effect.as(mail, DgenServer.noReply(state)))
      .type.not.toBeAssignableTo<DgenServer.Handlers<typeof Counter>["Add"]>()
    expect(DgenServer.reply("one", state)).type.not.toBeAssignableTo<DgenServer.Outcome<typeof Counter, "Value">>()
    expect(DgenServer.noReply(state, [Other.action("Shout", { text: "" })]))
      .type.not.toBeAssignableTo<DgenServer.Outcome<typeof Counter, "Add">>()
  })

  it("the layers of annotated locked and action handlers require their services", () => {
    const locked: DgenServer.LockedHandlers<typeof Counter, HttpClient> = {
      Import: (_, state) => Effect.map(download, (count) => DgenServer.reply(count, state)),
      Sync: (_, state) => DgenServer.noReply(state)
    }
    const actions: DgenServer.ActionHandlers<typeof Counter, Mailer> = { Announce: () => mail, Beep: () => mail }
    expect(Counter.layerLocked(locked)).type.toBe<Layer.Layer<DgenServer.LockedOf<"Counter">, never, HttpClient>>()
    expect(Counter.layerActions(actions)).type.toBe<Layer.Layer<DgenServer.ActionsOf<"Counter">, never, Mailer>>()
  })

  it("a definition's client and tags can be named", () => {
    expect<DgenServer.ClientOf<typeof Other>>().type.toBe<
      DgenServer.Client<DgenServer.Messages<typeof Other>, number>
    >()
    expect<DgenServer.CallTag<typeof Counter>>().type.toBe<"Increment" | "Value" | "Reset" | "Import">()
    expect<DgenServer.CastTag<typeof Counter>>().type.toBe<"Add" | "Clear" | "Sync">()
  })

  it("a rule of the dashboard can read no field that names an object", () => {
    type Fields = "request" | "tenant" | "operation" | "isWrite"
    expect<keyof Dashboard.Access>().type.toBe<Fields>()
    expect<keyof Parameters<Dashboard.MiddlewareOptions<unknown>["authorize"]>[0]>().type.toBe<Fields>()
  })

  it("a rule of the dashboard gets the name of an operation only for a write", () => {
    const access = {} as Dashboard.Access
    if (access.isWrite) expect(access.operation).type.toBe<Dashboard.Operation>()
    else expect(access.operation).type.toBe<undefined>()
    expect<Extract<Dashboard.Operation, "page" | "jobs.list" | "servers.purge">>().type.toBe<never>()
  })
})
