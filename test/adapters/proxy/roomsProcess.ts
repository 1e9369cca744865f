/** Runs `roomsChild.ts` until the scope closes. */
import { Effect } from "effect"
import { spawn } from "node:child_process"
import { once } from "node:events"
import * as path from "node:path"
import type { Order } from "./roomsChild.ts"

export const startRooms = Effect.fnUntraced(function*(order: Order = "store first") {
  const args = [
    "--conditions=effect-dgen-source",
    "--expose-gc",
    path.join(import.meta.dirname, "roomsChild.ts"),
    order
  ]
  const child = yield* Effect.acquireRelease(
    Effect.sync(() => spawn(process.execPath, args, { stdio: ["ignore", "pipe", "inherit"] })),
    (child) => Effect.sync(() => child.kill("SIGKILL"))
  )
  const url = String(yield* Effect.promise(() => once(child.stdout, "data"))).trim()
  const request = (method: string, path: string) =>
    Effect.promise(async () => {
      const response = await fetch(url + path, { method, headers: { connection: "close" } })
      if (!response.ok) throw new Error(`${path}: ${response.status}`)
      return response.text()
    })
  return {
    child,
    url,
    post: (path: string) => request("POST", path),
    /** The bytes of the heap and the buffers, after a garbage collection. */
    memory: Effect.map(request("GET", "/memory"), Number)
  }
})
