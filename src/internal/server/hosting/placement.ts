/**
 * Placement: the choice of each server's preferred host. Hosts that see the same live hosts compute the same placement.
 * Correctness does not depend on it: if two hosts run a server, their transactions conflict.
 *
 * The hash of a tuid selects a segment, and each segment is assigned by rendezvous hashing with bounded loads
 * (Mirrokni, Thorup and Zadimoghaddam, "Consistent Hashing with Bounded Loads"). No host gets more than its equal share
 * of the segments, rounded up, and most segments keep their host when another host joins or leaves. Up to eight hosts,
 * a segment is a shard, one of the `SHARD_COUNT` groups of servers that share a log of notifications. With more hosts,
 * each shard is split into several segments.
 *
 * Every host of a shard reads that shard's whole notification log. The segments of a shard therefore stay with one host
 * until that host is full, so a shard has fewer than `1 + hosts / SHARD_COUNT` hosts on average.
 */
import * as Bytes from "../../base/encoding/bytes.ts"
import { hash, SHARD_COUNT } from "../../queue/readyIndex.ts"

/** With four segments per host, rounding up gives a host at most a quarter more than the average. */
const MIN_SEGMENTS_PER_HOST = 4

export interface Placement {
  /** The shards that contain servers of this host, in ascending order. */
  readonly shards: ReadonlyArray<number>
  /** Returns whether this host is the preferred host of the server whose tuid has the given hash. */
  readonly isPreferred: (tuidHash: number) => boolean
}

interface Candidate {
  readonly id: string
  readonly seed: number
  segmentCount: number
}

/** Returns the host with the highest score for a shard, among those that have fewer than `capacity` segments. */
const chooseHost = (hosts: ReadonlyArray<Candidate>, shard: number, capacity: number): Candidate => {
  let best = hosts[0]!
  let bestScore = -1
  for (const host of hosts) {
    if (host.segmentCount >= capacity) continue
    const score = hash(Uint8Array.of(shard, 0), host.seed)
    if (score > bestScore) {
      best = host
      bestScore = score
    }
  }
  return best
}

/** Computes the placement as the host `selfId` sees it. `hostIds` is sorted and includes `selfId`. */
export const place = (selfId: string, hostIds: ReadonlyArray<string>): Placement => {
  let segmentCount = SHARD_COUNT
  while (segmentCount < MIN_SEGMENTS_PER_HOST * hostIds.length) segmentCount *= 2
  const capacity = Math.ceil(segmentCount / hostIds.length)
  const hosts = hostIds.map((id) => ({ id, seed: hash(Bytes.fromLatin1(id)), segmentCount: 0 }))
  const ownSegments = new Set<number>()
  const ownShards = new Set<number>()
  for (let shard = 0; shard < SHARD_COUNT; shard++) {
    for (let segment = shard; segment < segmentCount; segment += SHARD_COUNT) {
      const host = chooseHost(hosts, shard, capacity)
      host.segmentCount++
      if (host.id !== selfId) continue
      ownSegments.add(segment)
      ownShards.add(shard)
    }
  }
  return { shards: [...ownShards], isPreferred: (tuidHash) => ownSegments.has(tuidHash % segmentCount) }
}
