/**
 * An idiomatic Restate counter, implemented as a virtual object. The Restate server is large and has its own licence,
 * so it is not a dependency of this project. It is installed into `node_modules/.cache` on first use.
 */
import { execFileSync, spawn } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import * as http from "node:http"
import * as http2 from "node:http2"
import { createRequire } from "node:module"
import type { AddressInfo } from "node:net"
import * as os from "node:os"
import * as path from "node:path"
import { text } from "node:stream/consumers"
import { makeStop, waitUntilReady } from "./databaseServers.ts"

const PACKAGES = ["@restatedev/restate-server@1.8", "@restatedev/restate-sdk@1.17"]

const installDir = path.join(import.meta.dirname, "../..", "node_modules", ".cache", "restate")
const serverBinary = path.join(
  installDir,
  `node_modules/@restatedev/restate-server-${os.platform()}-${os.arch()}/bin/restate-server`
)

interface ObjectContext {
  readonly get: (name: string) => Promise<number | null>
  readonly set: (name: string, value: number) => void
}

/** Serves the handlers that the Restate server invokes. */
const serve = async (): Promise<http2.Http2Server> => {
  process.env.RESTATE_LOGGING = "ERROR"
  const sdk = createRequire(path.join(installDir, "package.json"))("@restatedev/restate-sdk")
  const add = async (context: ObjectContext, { by }: { readonly by: number }) => {
    const count = (await context.get("count") ?? 0) + by
    context.set("count", count)
    return count
  }
  const services = [sdk.object({ name: "Counter", handlers: { add } })]
  const endpoint = http2.createServer(sdk.createEndpointHandler({ services })).listen(0, "127.0.0.1").unref()
  await once(endpoint, "listening")
  return endpoint
}

const post = async (socketPath: string, requestPath: string, body: object): Promise<string> => {
  const request = http.request({
    socketPath,
    path: requestPath,
    method: "POST",
    headers: { "content-type": "application/json" }
  })
  const [response] = await once(request.end(JSON.stringify(body)), "response") as [http.IncomingMessage]
  const responseBody = await text(response)
  if (response.statusCode! >= 300) {
    throw new Error(`Restate responded with status ${response.statusCode}: ${responseBody}`)
  }
  return responseBody
}

/** Starts Restate with default settings, except that it listens on Unix sockets and telemetry is disabled. */
export const startRestate = async () => {
  if (!fs.existsSync(serverBinary)) {
    execFileSync("npm", ["install", "--prefix", installDir, "--ignore-scripts", "--no-audit", "--no-fund", ...PACKAGES])
  }
  const endpoint = await serve()
  const folder = fs.mkdtempSync(path.join(os.tmpdir(), "bench-restate-"))
  const child = spawn(serverBinary, ["--base-dir", folder, "--node-name", "one", "--listen-mode", "unix"], {
    env: { ...process.env, RESTATE_DISABLE_TELEMETRY: "true" },
    stdio: "ignore"
  })
  const socket = (name: string) => path.join(folder, "one", `${name}.sock`)
  const add = async (id: string) => Number(await post(socket("ingress"), `/Counter/${id}/add`, { by: 1 }))
  const uri = `http://127.0.0.1:${(endpoint.address() as AddressInfo).port}`
  await waitUntilReady(
    child,
    folder,
    () => post(socket("admin"), "/deployments", { uri }).then(() => add("first")).then(() => true, () => false)
  )
  return { add, stop: () => makeStop(child, folder)().then(() => void endpoint.close()) }
}
