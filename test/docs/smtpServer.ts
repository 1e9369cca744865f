/** A real SMTP server with faults, for the recipe "Send a mail". */
import { Effect } from "effect"
import { once } from "node:events"
import { text } from "node:stream/consumers"
import { SMTPServer, type SMTPServerOptions } from "smtp-server"
import { freePort } from "../support/freePort.ts"

export const PASSWORD = "hunter2"

/** The step `text` is the answer after the mail's last byte. A number is the code of a refusal. */
export interface Fault {
  readonly at: "login" | "sender" | "recipient" | "text"
  readonly does: "freezes" | "hangs up" | number
}

/** Returns a server that does not listen yet. It behaves well while its `fault` is undefined. */
export const makeSmtpServer = Effect.fnUntraced(function*(options?: SMTPServerOptions) {
  const port = yield* Effect.promise(freePort)
  const state = {
    fault: undefined as Fault | undefined,
    password: PASSWORD,
    logins: 0,
    /** The mails that the server has received completely and has not refused. */
    mails: [] as Array<{ readonly source: string; readonly isEncrypted: boolean }>,
    /** The answers that a frozen server holds back. */
    heldAnswers: [] as Array<() => void>
  }
  const hangUp = () => server.connections.forEach((connection) => connection._socket.destroy())
  const answer = (step: Fault["at"], reply: (error?: Error) => void) => {
    if (state.fault?.at !== step) reply()
    else if (state.fault.does === "freezes") state.heldAnswers.push(reply)
    else if (state.fault.does === "hangs up") hangUp()
    else reply(Object.assign(new Error("refused"), { responseCode: state.fault.does }))
  }
  const server: SMTPServer = new SMTPServer({
    disableReverseLookup: true,
    allowInsecureAuth: true,
    disabledCommands: options?.cert === undefined ? ["STARTTLS"] : [],
    ...options,
    onAuth: (auth, _session, reply) => {
      state.logins++
      if (!("password" in auth) || auth.password !== state.password) reply(new Error("wrong password"))
      else answer("login", (error) => reply(error, { user: "shop" }))
    },
    onMailFrom: (_address, _session, reply) => answer("sender", reply),
    onRcptTo: (_address, _session, reply) => answer("recipient", reply),
    onData: (stream, session, reply) =>
      void text(stream).then((source) => {
        const isRefused = state.fault?.at === "text" && typeof state.fault.does === "number"
        if (!isRefused) state.mails.push({ source, isEncrypted: session.secure })
        answer("text", reply)
      }, hangUp)
  })
  // The server reports each broken connection as an error.
  server.on("error", () => {})
  yield* Effect.addFinalizer(() =>
    Effect.callback<void>((resume) => {
      hangUp()
      server.close(() => resume(Effect.void))
    })
  )
  return Object.assign(state, {
    address: `shop:${PASSWORD}@127.0.0.1:${port}`,
    listen: Effect.promise(() => once(server.listen(port, "127.0.0.1"), "listening")),
    countConnections: () => server.connections.size
  })
})
