/**
 * The dashboard's static files, as built by `npm run build`. Each file is read once and cached, both raw and gzipped.
 * The files contain no data from a store.
 */
import * as Effect from "effect/Effect"
import * as fs from "node:fs"
import { gzipSync } from "node:zlib"

/** A static file. */
export interface Asset {
  readonly type: string
  readonly bytes: Uint8Array
  readonly compressed: Uint8Array
}

const TYPES = {
  "index.html": "text/html; charset=utf-8",
  "app.js": "text/javascript; charset=utf-8",
  "style.css": "text/css; charset=utf-8",
  "icon.svg": "image/svg+xml"
} as const

export type AssetName = keyof typeof TYPES

export const NAMES = Object.keys(TYPES) as ReadonlyArray<AssetName>

/** The directory of the built files. It is in `dist` even when the library runs from source. */
const FOLDER = new URL(
  import.meta.url.endsWith(".ts") ? "../../../../dist/dashboard/" : "../../../dashboard/",
  import.meta.url
)

const read = (name: AssetName): Asset => {
  const bytes = new Uint8Array(fs.readFileSync(new URL(name, FOLDER)))
  return { type: TYPES[name], bytes, compressed: new Uint8Array(gzipSync(bytes)) }
}

let kept: Readonly<Record<AssetName, Asset>> | undefined

/**
 * Loads all static files. Dies if they have not been built: the npm package includes them, but a fresh clone does not.
 */
export const load: Effect.Effect<Readonly<Record<AssetName, Asset>>> = Effect.suspend(() => {
  if (kept !== undefined) return Effect.succeed(kept)
  try {
    kept = Object.fromEntries(NAMES.map((name) => [name, read(name)])) as Record<AssetName, Asset>
    return Effect.succeed(kept)
  } catch (cause) {
    return Effect.die(new Error(`the dashboard's static files are missing from ${FOLDER.pathname}: run npm run build`, { cause }))
  }
})
