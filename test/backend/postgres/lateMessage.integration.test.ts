/** A commit request that reaches PostgreSQL after the client has lost the connection and retried the transaction. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { PostgresBackend, Tenant, Transaction } from "effect-dgen"
import * as net from "node:net"
import { freezeTime } from "../../support/frozenTime.ts"
import { mustMatch } from "../../support/matchers.ts"
import { speculateAbsent } from "../speculation.ts"
import { COMMIT_QUERY, freshSchema, server } from "./support.ts"

/**
 * Starts a TCP proxy that can delay the next commit request. The client sees its connection close, and PostgreSQL
 * receives the request only when `deliver` is called.
 */
const startProxy = () =>
  new Promise<
    { readonly port: number; readonly delayNextCommit: () => void; readonly deliver: () => Promise<void>; stop(): void }
  >(
    (resolve) => {
      let shouldDelay = false
      let deliver: () => Promise<void> = () => Promise.resolve()
      const isCommit = mustMatch("a commit query", (chunk) => COMMIT_QUERY.test(String(chunk)))
      const sockets = new Set<net.Socket>()
      const proxy = net.createServer((client) => {
        const toServer = net.connect(server.port, "127.0.0.1")
        for (const socket of [client, toServer]) {
          sockets.add(socket)
          socket.on("error", () => {})
        }
        let isDisconnected = false
        client.on("data", (chunk) => {
          if (!shouldDelay || !isCommit(chunk)) return void toServer.write(chunk)
          shouldDelay = false
          isDisconnected = true
          deliver = () =>
            new Promise((delivered) => {
              toServer.once("data", () => delivered())
              toServer.write(chunk)
            })
          client.destroy()
        })
        client.on("close", () => {
          if (!isDisconnected) toServer.destroy()
        })
        toServer.on("data", (chunk) => {
          if (!isDisconnected) client.write(chunk)
        })
        toServer.on("close", () => client.destroy())
      })
      proxy.listen(0, "127.0.0.1", () =>
        resolve({
          port: (proxy.address() as net.AddressInfo).port,
          delayNextCommit: () => {
            shouldDelay = true
          },
          deliver: () => deliver(),
          stop: () => {
            for (const socket of sockets) socket.destroy()
            proxy.close()
          }
        }))
    }
  )

describe("a delayed commit request", () => {
  for (const reads of [false, true]) {
    it.live(`a delayed commit request is not applied twice for a transaction that ${reads ? "reads" : "reads nothing"}`, () =>
      Effect.gen(function*() {
        const proxy = yield* Effect.acquireRelease(Effect.promise(startProxy), ({ stop }) => Effect.sync(stop))
        const schema = freshSchema()
        const url = server.url.replace(String(server.port), String(proxy.port))
        const read = Tenant.transact(Transaction.get(["n"]))
        const add = Tenant.transact(
          reads ? Effect.andThen(Transaction.get(["other"]), Transaction.add(["n"], 1)) : Transaction.add(["n"], 1)
        )
        yield* Effect.gen(function*() {
          yield* add
          proxy.delayNextCommit()
          yield* add
          yield* Effect.promise(proxy.deliver)
          const value = yield* read
          assert.strictEqual(new DataView(value!.buffer, value!.byteOffset).getUint8(0), 2)
        }).pipe(Effect.provide(Layer.provide(Tenant.layer(["late"]), PostgresBackend.layer({ url, schema }))))
      }).pipe(Effect.scoped))
  }

  it.live("a delayed commit request does not overwrite a later commit to the same key", () =>
    Effect.gen(function*() {
      yield* freezeTime
      const proxy = yield* Effect.acquireRelease(Effect.promise(startProxy), ({ stop }) => Effect.sync(stop))
      const url = server.url.replace(String(server.port), String(proxy.port))
      const store = PostgresBackend.layer({ url, schema: freshSchema() })
      yield* Effect.gen(function*() {
        for (let n = 1; n <= 3; n++) {
          if (n === 2) proxy.delayNextCommit()
          yield* Tenant.transact(Transaction.set(["n"], Uint8Array.of(n)))
        }
        yield* Effect.promise(proxy.deliver)
        assert.deepStrictEqual(yield* Tenant.transact(Transaction.get(["n"])), Uint8Array.of(3))
      }).pipe(Effect.provide(Layer.provide(Tenant.layer(["late"]), store)))
    }))

  it.live("a delayed commit request is not applied twice when its speculative read is valid again", () =>
    Effect.gen(function*() {
      yield* freezeTime
      const proxy = yield* Effect.acquireRelease(Effect.promise(startProxy), ({ stop }) => Effect.sync(stop))
      const url = server.url.replace(String(server.port), String(proxy.port))
      yield* Effect.gen(function*() {
        yield* Tenant.transact(Transaction.set(["other"], Uint8Array.of(1)))
        proxy.delayNextCommit()
        yield* Tenant.transact(Effect.andThen(speculateAbsent(["n"]), Transaction.set(["n"], Uint8Array.of(1))))
        yield* Tenant.transact(Transaction.clear(["n"]))
        yield* Effect.promise(proxy.deliver)
        assert.isUndefined(yield* Tenant.transact(Transaction.get(["n"])))
      }).pipe(
        Effect.provide(Layer.provide(Tenant.layer(["late"]), PostgresBackend.layer({ url, schema: freshSchema() })))
      )
    }))
})
