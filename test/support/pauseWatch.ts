/** The watch of the work gate belongs to the tenant layer, so it outlives the component that first needed it. */
import type { Backend } from "effect-dgen"
import { toLatin1 } from "../../src/internal/base/encoding/bytes.ts"
import { Pause } from "../../src/internal/store/keys/layout.ts"

const SUFFIX = toLatin1(Pause.in(new Uint8Array(0), []).prefix)

export const isPauseWatch = ({ key }: Backend.WatchRequest): boolean => toLatin1(key).endsWith(SUFFIX)
