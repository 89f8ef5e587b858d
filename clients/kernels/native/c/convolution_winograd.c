/* 3x3 and 5x5 convolutions with Winograd's algorithm: a 4x4 tile of z takes 36 or 64 products instead of 144 or 400.
 * For each point of a tile, m [tile][out] = v [tile][channel] u [channel][out],
 * where v and u are the transforms of x and w, and z is a transform of m. All transforms are linear, so the backward
 * pass applies their transposes, with du = v^T dm and dv = dm u^T between them. dm and dv take the places of m and v.
 */
#include "convolution.h"

static bool next_tiles(const Plan *p, Index images, Index *done, Tiles *tiles) {
    Index across = divide_up(p->width, TILE), each = across * divide_up(p->height, TILE);
    tiles->count = least(p->tiles, images * each - *done);
    FOR (t, tiles->count) {
        Index number = (*done)++;
        tiles->at[t].image = number / each;
        tiles->at[t].top = number % each / across * TILE;
        tiles->at[t].left = number % each % across * TILE;
    }
    return tiles->count > 0;
}

static Index count_planes(const Plan *p) { return p->area == 9 ? 36 : 64; }

void winograd_prepare_forward(const Plan *p) { winograd_transform_filters(p, p->channels, p->out); }

void winograd_forward(const Plan *p, Index first, Index count) {
    Tiles tiles;
    for (Index done = 0; next_tiles(p, count, &done, &tiles);) {
        winograd_transform_images(p, &tiles);
        multiply(&(Product){.rows = tiles.count,
                            .columns = p->out,
                            .depth = p->channels,
                            .planes = count_planes(p),
                            .a = p->v,
                            .a_row = p->in,
                            .a_step = 1,
                            .a_plane = p->v_plane,
                            .b = p->u,
                            .b_row = p->out,
                            .b_plane = p->u_plane,
                            .c = p->m,
                            .c_row = p->out,
                            .c_plane = p->m_plane});
        winograd_restore_outputs(p, &tiles, first);
    }
}

void winograd_prepare_backward(const Plan *p) { winograd_transform_filters(p, p->filters, p->in); }

void winograd_backward(const Plan *p, const float *dz, Index count, bool is_first_chunk, bool needs_dw) {
    Tiles tiles;
    for (Index done = 0; next_tiles(p, count, &done, &tiles);) {
        winograd_transform_outputs(p, &tiles, dz);
        if (needs_dw) {
            winograd_transform_images(p, &tiles);
            multiply(&(Product){.rows = p->channels,
                                .columns = p->out,
                                .depth = tiles.count,
                                .planes = count_planes(p),
                                .a = p->v,
                                .a_row = 1,
                                .a_step = p->in,
                                .a_plane = p->v_plane,
                                .b = p->m,
                                .b_row = p->out,
                                .b_plane = p->m_plane,
                                .c = p->du,
                                .c_row = p->out,
                                .c_plane = p->u_plane,
                                .adds = !is_first_chunk || done > tiles.count});
        }
        if (!p->layer->x.gradient) continue;
        multiply(&(Product){.rows = tiles.count,
                            .columns = p->in,
                            .depth = p->filters,
                            .planes = count_planes(p),
                            .a = p->m,
                            .a_row = p->out,
                            .a_step = 1,
                            .a_plane = p->m_plane,
                            .b = p->u,
                            .b_row = p->in,
                            .b_plane = p->u_plane,
                            .c = p->v,
                            .c_row = p->in,
                            .c_plane = p->v_plane});
        winograd_restore_images(p, &tiles);
    }
}
