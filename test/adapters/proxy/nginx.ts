/** A temporary nginx in front of an HTTP server. */
import { Effect } from "effect"
import { spawn } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { freePort } from "../../support/freePort.ts"
import { runIfInstalled } from "../../support/installed.ts"
import { until } from "../../support/until.ts"

/** Debian installs it outside the PATH of ordinary users. */
const env = { ...process.env, PATH: `${process.env["PATH"]}${path.delimiter}/usr/sbin` }

export const isNginxInstalled = runIfInstalled("nginx", ["-v"], { env })

/** Starts nginx with its default proxy settings and `directives`, and returns its URL. It is killed when the scope closes. */
export const startNginx = Effect.fnUntraced(function*(folder: string, upstream: string, directives: string) {
  const port = yield* Effect.promise(freePort)
  const file = path.join(folder, "nginx.conf")
  const temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map((name) => `${name}_temp_path ${folder};`)
  fs.writeFileSync(
    file,
    `daemon off; master_process off; pid ${folder}/pid; events {}
    http {
      access_log off; ${temporary.join(" ")} ${directives}
      server { listen 127.0.0.1:${port}; location / { proxy_pass ${upstream}; } }
    }`
  )
  yield* Effect.acquireRelease(
    Effect.sync(() => spawn("nginx", ["-c", file, "-e", "stderr"], { stdio: "inherit", env })),
    (child) => Effect.sync(() => child.kill("SIGKILL"))
  )
  const url = `http://127.0.0.1:${port}`
  yield* until(Effect.promise(() => fetch(url).then(({ ok }) => ok, () => false)), (isReady) => isReady)
  return url
})
