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

const CONTENT_TYPES = {
  "index.html": "text/html; charset=utf-8",
  "app.js": "text/javascript; charset=utf-8",
  "style.css": "text/css; charset=utf-8",
  "icon.svg": "image/svg+xml"
} as const

export type AssetName = keyof typeof CONTENT_TYPES

export const NAMES = Object.keys(CONTENT_TYPES) as ReadonlyArray<AssetName>

/** The directory of the built files. It is in `dist` even when the library runs from source. */
const FOLDER = new URL(
  import.meta.url.endsWith(".ts") ? "../../../../dist/dashboard/" : "../../../dashboard/",
  import.meta.url
)

const read = (name: AssetName): Asset => {
  const bytes = new Uint8Array(fs.readFileSync(new URL(name, FOLDER)))
  return { type: CONTENT_TYPES[name], bytes, compressed: new Uint8Array(gzipSync(bytes)) }
}

let cache: Readonly<Record<AssetName, Asset>> | undefined

/**
 * Loads all static files. Dies if they have not been built: the npm package includes them, but a fresh clone does not.
 */
export const load: Effect.Effect<Readonly<Record<AssetName, Asset>>> = Effect.suspend(() => {
  if (cache !== undefined) return Effect.succeed(cache)
  try {
    cache = Object.fromEntries(NAMES.map((name) => [name, read(name)])) as Record<AssetName, Asset>
    return Effect.succeed(cache)
  } catch (cause) {
    return Effect.die(
      new Error(`the dashboard's static files are missing from ${FOLDER.pathname}: run npm run build`, { cause })
    )
  }
})
