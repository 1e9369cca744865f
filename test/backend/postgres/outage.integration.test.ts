/** Time limits and notifications while the network between a process and PostgreSQL fails. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { PostgresBackend, Tenant } from "effect-dgen"
import { spawn } from "node:child_process"
import * as path from "node:path"
import { Probe } from "../../server/hosting/shared.ts"
import { captureLogs } from "../../server/support.ts"
import { assertEndsDuringOutage } from "../../support/outageProcess.ts"
import { untilTrue } from "../../support/until.ts"
import { type ProxiedConnection, scopedProxy } from "./proxy.ts"
import { server } from "./support.ts"

const WARNING = "notifications are not arriving"

describe.concurrent("PostgreSQL behind a failing network", () => {
  for (const fault of ["is silent", "refuses connections"] as const) {
    it.live(`operations time out, scopes close and the process exits when the network ${fault}`, () =>
      Effect.flatMap(scopedProxy(server), (proxy) =>
        assertEndsDuringOutage(
          proxy.url,
          fault,
          Effect.sync(() => fault === "is silent" ? proxy.silence("all") : proxy.refuse())
        )))
  }

  it.live("calls between processes succeed while their listening connections are silent, which is logged and repaired", () =>
    Effect.gen(function*() {
      const proxy = yield* scopedProxy(server)
      const listening = new Set<ProxiedConnection>()
      proxy.onConnection((connection) =>
        connection.onData(
          "requests",
          (chunk) => /LISTEN effect_dgen_\d/.test(String(chunk)) && listening.add(connection)
        )
      )
      const host = yield* Effect.acquireRelease(
        Effect.sync(() => spawn(process.execPath, [path.join(import.meta.dirname, "outageHost.ts"), proxy.url])),
        (child) => Effect.sync(() => child.kill("SIGKILL"))
      )
      let hostOutput = ""
      host.stdout.on("data", (chunk) => hostOutput += chunk)
      const logs = captureLogs()
      const store = Layer.provide(Tenant.layer(["listening"]), PostgresBackend.layer({ url: proxy.url }))
      const tenant = yield* Layer.build(Layer.provide(store, logs.layer))
      const client = yield* Effect.provideContext(Probe.client({ tuid: ["a"] }), tenant)
      yield* client.call("Identify", undefined, { timeout: "1 minute" })
      yield* untilTrue(() => listening.size >= 2)
      const silenced = listening.size
      for (const connection of listening) connection.silence()
      // Without notifications or polling, a call would take at least 30 seconds.
      const call = client.call("Identify", undefined, { timeout: "12 seconds" })
      assert.strictEqual((yield* call).pid, host.pid)
      yield* untilTrue(() => logs.count(WARNING) > 0 && hostOutput.includes(WARNING))
      yield* untilTrue(() => listening.size >= silenced + 2)
      assert.strictEqual((yield* call).count, 3)
    }))
})
